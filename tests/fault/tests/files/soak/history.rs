//! Long runs of the history checker, and what `fsync` promises if nobody can repeat a change.

use crate::fixture::Fixture;
use crate::history;
use anyhow::{Context, Result, ensure};
use spline_fault::eventually;
use spline_harness::{Mount, rounds, soak_time};
use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::thread;
use std::time::Duration;

/// Unless `SPLINE_SOAK_SECONDS` is set.
const USUAL_DURATION: Duration = Duration::from_secs(90);
/// So many files are synced before the kill.
const SYNCED_MIN: usize = 20;
/// Every other file has its data here, where it takes the direct path.
const DIRECT_OFFSET: u64 = 1 << 20;
const DATA_BYTES: usize = 64 << 10;

#[test]
fn all_results_keep_the_promises_for_long() -> Result<()> {
    if history::is_worker() {
        return history::work();
    }
    history::check_on_this_host(soak_time(USUAL_DURATION)?)
}

#[test]
fn synced_changes_outlive_the_server_and_their_mount() -> Result<()> {
    let mut fixture = Fixture::start()?;
    for round in 0..rounds(2) {
        let name = format!("lost{round}");
        let (dir, synced) = (fixture.directory(&name)?, Arc::new(AtomicUsize::new(0)));
        let lost = Mount::new(&fixture.cluster, "shared", &name, &[])?;
        let (path, count) = (lost.path().join(&name), Arc::clone(&synced));
        let writer = thread::spawn(move || write_until_failure(&path, &count));
        eventually("synced files", || {
            Ok(synced.load(Ordering::SeqCst) >= SYNCED_MIN || writer.is_finished())
        })?;
        ensure!(!writer.is_finished(), "too early: {:?}", writer.join());

        fixture.server.kill9()?;
        drop(lost);
        eventually("the writer to fail", || Ok(writer.is_finished()))?;
        fixture.server.start()?;

        for number in 0..synced.load(Ordering::SeqCst) {
            let path = dir.b.join(number.to_string());
            let found = fs::read(&path).with_context(|| path.display().to_string())?;
            let data = found.get(offset_of(number) as usize..);
            ensure!(data == Some(&data_of(number)[..]), "other data in {}", path.display());
        }
    }
    fixture.finish()
}

fn write_until_failure(dir: &Path, synced: &AtomicUsize) -> Result<()> {
    loop {
        let (number, new) = (synced.load(Ordering::SeqCst), dir.join("new"));
        let file = File::create_new(&new)?;
        file.write_all_at(&data_of(number), offset_of(number))?;
        fs::rename(new, dir.join(number.to_string()))?;
        file.sync_all()?;
        synced.store(number + 1, Ordering::SeqCst);
    }
}

fn offset_of(number: usize) -> u64 {
    if number.is_multiple_of(2) { 0 } else { DIRECT_OFFSET }
}

fn data_of(number: usize) -> Vec<u8> {
    (!number).to_ne_bytes().repeat(DATA_BYTES / size_of::<usize>())
}

/// The mounts and the checker run in the guest, as this very test. It asks the host for the kills
/// of the server.
mod guest {
    use super::USUAL_DURATION;
    use crate::fixture::{check, shell, spline, start_cluster};
    use crate::history::{self, ServerAction, Setup};
    use anyhow::{Result, ensure};
    use spline_harness::guest::{self, Machine};
    use spline_harness::network::Namespace;
    use spline_harness::{Guest, Mount, binaries, seed, soak_time};
    use std::time::Duration;
    use std::{env, io};

    const TEST: &str = "soak::history::guest::all_results_keep_the_promises_on_linux_6_1";
    const IN_GUEST: &str = "SPLINE_HISTORY_IN_GUEST";
    const KILL: &str = "kill the server";
    const START: &str = "start the server";
    /// An emulated guest makes few calls in less.
    const BURST: Duration = Duration::from_secs(1);
    const MEMORY_KIB: u64 = 1536 << 10;

    #[test]
    fn all_results_keep_the_promises_on_linux_6_1() -> Result<()> {
        if env::var_os(IN_GUEST).is_some() {
            return in_guest();
        }
        guest::image("tools")?;
        Namespace::with_switch()?.within(on_host)
    }

    fn on_host() -> Result<()> {
        let cluster = start_cluster()?;
        let mut server = cluster.start_file_server()?.process;
        spline(&cluster, "fs create shared 1G")?;

        let (dir, mount, own) =
            (cluster.dir(), binaries::find("spline-mount")?, env::current_exe()?);
        shell(dir, &format!("strip -o spline-mount {mount:?}; strip -o checker {own:?}"))?;
        shell(dir, "tar cf disk spline-mount checker trust")?;
        let drive = format!("if=none,id=files,format=raw,file={}/disk", dir.display());
        let more = ["-drive", &drive, "-device", "virtio-blk-pci,drive=files"].map(String::from);
        let machine = Machine { memory_kib: MEMORY_KIB, more: more.into(), ..Machine::new([]) };

        let script = format!(
            "mds={} test={TEST}\nexport {IN_GUEST}=1 SPLINE_SEED={} SPLINE_SOAK_SECONDS={}\n{}",
            cluster.mds_address(),
            seed()?,
            soak_time(USUAL_DURATION)?.as_secs(),
            include_str!("history.sh")
        );
        let mut guest = Guest::start(dir, "history", &machine, &script)?;
        let linux = guest.wait_for("mounted on")?;
        ensure!(linux.starts_with("6.1."), "{linux}");

        let mut has_killed = false;
        loop {
            match guest.wait_for("")?.as_str() {
                KILL => {
                    server.assert_running()?;
                    server.kill9()?;
                    has_killed = true;
                }
                START => server.start()?,
                "unmounted" => break,
                line => {
                    println!("{line}");
                    continue;
                }
            }
            guest.tell("done")?;
        }

        guest.finish()?;
        ensure!(has_killed, "the guest has not run {TEST}");
        check(&cluster, "shared")
    }

    fn in_guest() -> Result<()> {
        let mounts = ["a", "b", "c"].map(|name| {
            Mount::existing(format!("/mnt/{name}").into(), format!("/run/{name}.log").into())
        });
        let mut server = |action: ServerAction| -> Result<()> {
            match action {
                ServerAction::Kill => println!("{KILL}"),
                ServerAction::Start => println!("{START}"),
            }
            ensure!(io::stdin().read_line(&mut String::new())? > 0, "the host does not answer");
            Ok(())
        };

        history::check(Setup {
            mounts: mounts.each_ref(),
            server: &mut server,
            burst: BURST,
            duration: soak_time(USUAL_DURATION)?,
        })?;
        mounts.into_iter().try_for_each(Mount::unmount)
    }
}
