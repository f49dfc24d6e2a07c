//! Samba shares a mount as the guide says, and smbclient uses that share.

use crate::fixture::{Directory, Fixture};
use anyhow::{Context, Result, ensure};
use rustix::process::Signal;
use spline_fault::workload::RECOVERY_LIMIT;
use spline_harness::MountProcess::Client;
use spline_harness::network::Namespace;
use spline_harness::{Process, rounds, wait_until};
use std::fs;
use std::io::{Read, Write};
use std::net::TcpStream;
use std::process::{Child, Command, Stdio};

const GUIDE: &str = include_str!("../../../../../docs/guides/nfs-smb.md");
const ADDRESS: &str = "127.0.0.1:445";
/// Commands follow. It has one request under way, and waits for that longer than a recovery takes.
const SMBCLIENT: &str =
    "smbclient //127.0.0.1/shared --configfile=smb.conf -N -U % --timeout=120 -b 65536 -c";
/// What is read and written after each fault. It is far more than pipes and buffers hold.
const PART_BYTES: usize = 1 << 20;
/// Those in which Samba keeps its state.
const DIRECTORIES: [&str; 6] = [
    "private dir",
    "ncalrpc dir",
    "pid directory",
    "lock directory",
    "state directory",
    "cache directory",
];
const SETTINGS: &str = "
netbios name = spline
interfaces = 127.0.0.1
bind interfaces only = yes
smb ports = 445
multicast dns register = no
host msdfs = no
load printers = no
printing = bsd
disable spoolss = yes
usershare max shares = 0
map to guest = bad user
guest ok = yes
force directory mode = 0777
smb2 max read = 65536
smb2 max write = 65536
";

#[derive(Clone, Copy)]
enum Fault {
    None,
    KillClient,
    KillServer,
    KillBoth,
}

const FAULTS: [Fault; 4] = [Fault::None, Fault::KillClient, Fault::KillServer, Fault::KillBoth];

#[test]
fn smb_clients_keep_their_files_through_kills() -> Result<()> {
    let (mut fixture, network) = (Fixture::start()?, Namespace::with_switch()?);
    let (dir, faults) = (fixture.directory("samba")?, FAULTS.repeat(rounds(1)));
    let bytes = faults.len() * PART_BYTES;
    dir.shell(&format!("chmod 777 $B; head -c {bytes} /dev/urandom | tee data >$B/source"))?;

    let mut smbd = network.within(|| start_smbd(&dir))?;
    let used = use_share(&mut fixture, &network, &dir, &faults);
    used.with_context(|| {
        let of_clients = fs::read_to_string(dir.local.join("smbclient.log")).unwrap_or_default();
        smbd.titled_log() + &of_clients
    })?;

    smbd.terminate(RECOVERY_LIMIT)?;
    fixture.finish()
}

fn start_smbd(dir: &Directory) -> Result<Process> {
    let (_, rest) = GUIDE.split_once("```ini\n").context("the guide has no share")?;
    let (share, _) = rest.split_once("```").context("the share does not end")?;
    let share = share.replace("/mnt/shared", &dir.a.to_string_lossy());
    let local = dir.local.display();
    let directories = DIRECTORIES.map(|name| format!("{name} = {local}\n")).concat();
    fs::write(dir.local.join("smb.conf"), format!("[global]{SETTINGS}{directories}{share}"))?;

    // It makes a process group of its own, and signals that when it ends.
    let mut smbd = Process::new("smbd", "smbd".into(), Vec::new(), &dir.local);
    let paths = [format!("--configfile={local}/smb.conf"), format!("--log-basename={local}")];
    smbd.add_arguments(&["--foreground", "--debug-stdout", &paths[0], &paths[1]]);
    smbd.start().context("see make samba")?;
    wait_until("smbd", RECOVERY_LIMIT, || Ok(Some(TcpStream::connect(ADDRESS)?)))
        .with_context(|| smbd.log_tail())?;
    Ok(smbd)
}

/// One client reads a file and one writes a file, a part after each fault. Others come and go.
fn use_share(
    fixture: &mut Fixture,
    network: &Namespace,
    dir: &Directory,
    faults: &[Fault],
) -> Result<()> {
    let mut reader = network.within(|| start_transfer(dir, "get source /dev/fd/3"))?;
    let mut writer = network.within(|| start_transfer(dir, "put - written"))?;
    let mut from_share = reader.stdout.take().context("piped")?;
    let mut to_share = writer.stdin.take().context("piped")?;
    let (data, mut read) = (fs::read(dir.local.join("data"))?, vec![0; PART_BYTES]);

    for (step, (fault, part)) in faults.iter().zip(data.chunks(PART_BYTES)).enumerate() {
        inject(*fault, fixture)?;
        to_share.write_all(part).context("put")?;
        from_share.read_exact(&mut read).context("get")?;
        ensure!(read == part, "other data: step={step}");
        network.within(|| change_and_list(dir, step))?;
    }

    drop(to_share);
    ensure!(writer.wait()?.success(), "put has failed");
    ensure!(reader.wait()?.success(), "get has failed");
    dir.shell("cmp data $B/written")
}

fn inject(fault: Fault, fixture: &mut Fixture) -> Result<()> {
    match fault {
        Fault::None => Ok(()),
        Fault::KillClient => fixture.a.replace(Client, Signal::KILL),
        Fault::KillServer => fixture.server.restart(),
        Fault::KillBoth => {
            fixture.server.kill9()?;
            fixture.a.replace(Client, Signal::KILL)?;
            fixture.server.start()
        }
    }
}

/// Its input is a pipe, and so is its descriptor 3. It ends when these are closed.
fn start_transfer(dir: &Directory, command: &str) -> Result<Child> {
    let mut shell = Command::new("sh");
    shell.args(["-c", &format!("exec {SMBCLIENT} '{command}' 3>&1 >>smbclient.log 2>&1")]);
    Ok(shell.current_dir(&dir.local).stdin(Stdio::piped()).stdout(Stdio::piped()).spawn()?)
}

fn change_and_list(dir: &Directory, step: usize) -> Result<()> {
    dir.shell(&format!(
        "mkdir fetched{step}; seq 10{step} >small
         {SMBCLIENT} 'mkdir {step}; cd {step}; put small new; rename new renamed'
         cmp small $B/{step}/renamed
         echo {step} >$B/{step}/foreign
         {SMBCLIENT} 'cd {step}; lcd fetched{step}; prompt; mget *'
         diff -r fetched{step} $B/{step}"
    ))
}
