//! Linux's NFS server exports a mount in a guest, to the NFS client of that guest. This host has a
//! second mount.

use crate::fixture::{check, ensure_fails, shell, spline, start_cluster};
use anyhow::{Result, ensure};
use rustix::fs::{FlockOperation, fcntl_lock};
use rustix::io::Errno;
use spline_fault::retry;
use spline_harness::guest::{self, Machine};
use spline_harness::network::Namespace;
use spline_harness::{Guest, Mount, Process, Tool, binaries, rounds};
use std::path::Path;
use std::{fs, io};

const PROGRAMS: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../qemu/guest-nfs");
/// As the script mounts them.
const VERSIONS: [&str; 2] = ["3", "4.2"];
/// `parts COUNT` prints what so many steps of the script read, and write.
const PARTS: &str = "parts() { for step in $(seq $1); do seq -f $step-%g 5000; done; }\n";

#[derive(Clone, Copy)]
enum Fault {
    /// The guest's kernel drops its inodes. It does so after the next two kills as well.
    DropCaches,
    KillClient,
    KillServer,
    KillBothDuringCall,
}

const FAULTS: [Fault; 4] =
    [Fault::DropCaches, Fault::KillClient, Fault::KillServer, Fault::KillBothDuringCall];

#[test]
fn nfs_clients_keep_their_files_through_dropped_caches_and_kills() -> Result<()> {
    guest::image("tools")?;
    let programs = Tool::new(PROGRAMS).run()?;
    Namespace::with_switch()?.within(|| export_and_use(programs.trim()))
}

fn export_and_use(programs: &str) -> Result<()> {
    let cluster = start_cluster()?;
    let mut server = cluster.start_file_server()?.process;
    spline(&cluster, "fs create shared 1G")?;
    let (dir, program) = (cluster.dir(), binaries::find("spline-mount")?);
    let trust = format!("trust_dir={}", dir.join("trust").display());
    let other = Mount::new(&cluster, "shared", "b", &[&trust])?;

    let faults = FAULTS.repeat(rounds(1));
    shell(other.path(), "mkdir many; seq -f %0200g 60 | tee names | (cd many; xargs touch)")?;
    for version in VERSIONS {
        let fill =
            format!("mkdir -p {version}/far/below; parts {} >{version}/source", faults.len());
        shell(other.path(), &format!("{PARTS}{fill}"))?;
    }

    shell(dir, &format!("strip -o spline-mount {program:?}; cp -r {programs:?} nfs"))?;
    shell(dir, "tar cf disk spline-mount nfs trust")?;
    let drive = format!("if=none,id=files,format=raw,file={}/disk", dir.display());
    let more = ["-drive", &drive, "-device", "virtio-blk-pci,drive=files"].map(String::from);
    // With one processor, the client does not poll.
    let machine = Machine { cpus: 1, memory_kib: 1 << 20, more: more.into(), ..Machine::new([]) };
    let script = format!("mds={}\n{}", cluster.mds_address(), include_str!("nfs.sh"));
    let mut guest = Guest::start(dir, "nfs", &machine, &script)?;
    let linux = guest.wait_for("exported on")?;
    ensure!(linux.starts_with("6.1."), "{linux}");

    for version in VERSIONS {
        let files = other.path().join(version);
        // FUSE refuses the locks of NFS 3.
        let has_lock = version != "3";
        guest.ask(if has_lock { "flock -n 6" } else { "true" }, "done")?;

        for (step, fault) in (1_usize..).zip(&faults) {
            fs::write(files.join("far/foreign"), step.to_string())?;
            check_through(*fault, step, &mut guest, &mut server)?;
            let compare = format!(
                "parts {step} | cmp - written; seq -f {step}-%g 5000 | cmp - far/below/{step}"
            );
            shell(&files, &format!("{PARTS}{compare}"))?;
            if has_lock {
                ensure_fails(try_lock(&files), Errno::AGAIN)?;
            }
        }

        guest.ask("break", "unmounted")?;
        retry("the lock to end", || Ok(try_lock(&files)?))?;
    }

    guest.finish()?;
    other.unmount()?;
    check(&cluster, "shared")
}

fn check_through(fault: Fault, step: usize, guest: &mut Guest, server: &mut Process) -> Result<()> {
    let mut run = |command: &str| guest.ask(command, "done").map(drop);
    match fault {
        Fault::DropCaches => run(&format!("drop; check {step}")),
        Fault::KillClient => run(&format!("find_client; kill -9 $client; drop; check {step}")),
        Fault::KillServer => {
            server.restart()?;
            run(&format!("drop; check {step}"))
        }
        Fault::KillBothDuringCall => {
            server.kill9()?;
            run(&format!("find_client; check {step} & job=$!"))?;
            run("wait_for_blocked_call; kill -9 $client")?;
            server.start()?;
            run("wait $job")
        }
    }
}

fn try_lock(files: &Path) -> io::Result<()> {
    let file = fs::File::options().write(true).open(files.join("written"))?;
    Ok(fcntl_lock(&file, FlockOperation::NonBlockingLockExclusive)?)
}
