//! Images of Ceph under load while their gateway is killed, upgraded, suspended or robbed of them:
//! clients get no errors that they should not get, no acknowledged write is lost, and nothing of a
//! gateway that has lost an image arrives late. All cases share one Ceph cluster.

mod migration;

use anyhow::{Context, ensure};
use spline_fault::eventually;
use spline_fault::history::History;
use spline_fault::workload::{BLOCKS, EXPORT_BYTES, RECOVERY_LIMIT, Workload, verify};
use spline_harness::{Ceph, Export, Rig, Stalls, ensure_contains, rounds, tempdir};
use std::path::Path;

/// Answers to wait for before and after a fault.
const PROGRESS: u64 = 200;
/// The same for each of many images.
const FEW: u64 = 20;
/// Images that are handed over together.
const MANY: usize = 20;
const OSD_RIGHTS: &str = "profile rbd pool=rbd";
const UNLOCKED: &str = "without_lock = [\"rbd/unlocked\"]\n";

type Case = fn(&mut Rig, &mut Stalls) -> anyhow::Result<()>;

const CASES: [(&str, Case); 10] = [
    ("killed and upgraded", killed_and_upgraded),
    ("many images are handed over", many_are_handed_over),
    ("taken by another host", taken_by_another_host),
    ("another image is taken", another_image_is_taken),
    ("killed, then written elsewhere", written_elsewhere),
    ("foreign clients", foreign_clients),
    ("without a lock", without_a_lock),
    ("without the right to blocklist", without_the_right_to_blocklist),
    ("snapshots", snapshots),
    ("Ceph is away", ceph_is_away),
];

#[test]
fn images_of_ceph() {
    let replicas = if rounds(1) > 1 { 3 } else { 1 };
    let ceph = Ceph::start(replicas).expect("Ceph");
    let mut rig = Rig::rbd(ceph, "").expect("gateway");
    let mut stalls = Stalls::default();
    let slow = migration::SLOW_CASES.into_iter().filter(|_| rounds(1) > 1);
    for (name, case) in migration::CASES.into_iter().chain(slow).chain(CASES) {
        let begun = std::time::Instant::now();
        if let Err(error) = case(&mut rig, &mut stalls) {
            panic!("{name}: {error:#}\n{}", rig.gateway().log_tail());
        }
        println!("{name}: ok ({:.1} s)", begun.elapsed().as_secs_f64());
    }
    stalls.print();
}

fn ceph(rig: &mut Rig) -> anyhow::Result<&mut Ceph> {
    rig.ceph().context("a rig with Ceph")
}

/// Another host's gateway for the same images, with more settings for them.
fn other_host(rig: &mut Rig, more: &str) -> anyhow::Result<Rig> {
    Rig::file_with(&format!("{}{more}", ceph(rig)?.section()))
}

/// Creates a user that may not blocklist other clients, with its key in `dir`. Returns the section
/// for a gateway's config.
fn weak_user(ceph: &Ceph, name: &str, dir: &Path) -> anyhow::Result<String> {
    let (client, keyring) = (format!("client.{name}"), dir.join("keyring").display().to_string());
    ceph.ceph(&[
        "auth",
        "get-or-create",
        &client,
        "mon",
        "allow r",
        "osd",
        OSD_RIGHTS,
        "-o",
        &keyring,
    ])?;
    Ok(format!(
        "[[ceph]]\nuser = {name:?}\nconfig_file = {:?}\nkeyring = {keyring:?}\n",
        ceph.config()
    ))
}

/// Each reads all blocks at the end, so they do it at the same time.
fn finish_all(loads: Vec<Workload>) -> anyhow::Result<()> {
    let ends: Vec<_> = loads.into_iter().map(|load| std::thread::spawn(|| load.finish())).collect();
    ends.into_iter()
        .try_for_each(|end| end.join().map_err(|_| anyhow::anyhow!("panicked"))?.map(drop))
}

fn killed_and_upgraded(rig: &mut Rig, stalls: &mut Stalls) -> anyhow::Result<()> {
    let export = rig.serve("killed", EXPORT_BYTES)?;
    let mut history = History::new(BLOCKS);

    for round in 0..rounds(1) as u64 {
        for kind in ["gateway killed", "gateway upgraded", "gateway restarted"] {
            let workload = Workload::resume(&export, history, round);
            workload.wait_for_progress(PROGRESS)?;
            match kind {
                "gateway killed" => rig.gateway_mut().restart()?,
                "gateway upgraded" => drop(rig.upgrade(None)?),
                _ => {
                    rig.gateway_mut().terminate(RECOVERY_LIMIT)?;
                    rig.gateway_mut().start()?;
                }
            }
            workload.wait_for_progress(PROGRESS)?;
            stalls.add(kind, workload.longest_wait());
            history = workload.finish().with_context(|| format!("round={round} {kind}"))?;
        }
    }

    // Otherwise Ceph would have taken the lock away after half a minute.
    ensure!(
        rig.gateway().log()?.contains("takes the image's lock away"),
        "the killed gateway had it"
    );
    drop(export);
    let export = rig.export("rbd:rbd/killed", false)?;
    verify(&export.socket, &export.volume, &mut history)
}

fn many_are_handed_over(rig: &mut Rig, stalls: &mut Stalls) -> anyhow::Result<()> {
    let many = if rounds(1) > 1 { MANY } else { 5 };
    let exports = (0..many).map(|number| rig.serve(&format!("many{number}"), EXPORT_BYTES));
    let exports = exports.collect::<anyhow::Result<Vec<Export>>>()?;
    // Few requests, so that the OSDs, which share two processors with everything else, keep up.
    let start = |export: &Export| Workload::shallow(1, export, 1);
    let loads: Vec<Workload> = exports.iter().map(start).collect();
    loads.iter().try_for_each(|load| load.wait_for_progress(FEW))?;
    let told = rig.upgrade(None)?;
    ensure!(told["links"] == many, "{told}");
    loads.iter().try_for_each(|load| load.wait_for_progress(FEW))?;
    let longest = loads.iter().map(Workload::longest_wait).max().context("loads")?;
    stalls.add("many handed over", longest);
    finish_all(loads)
}

/// The old gateway is suspended meanwhile, and its writes come late.
fn taken_by_another_host(rig: &mut Rig, _: &mut Stalls) -> anyhow::Result<()> {
    let export = rig.serve("taken", EXPORT_BYTES)?;
    let load = Workload::start(&export, 1);
    load.wait_for_progress(PROGRESS)?;

    let other = other_host(rig, "")?;
    let said = Export::refused(other.dir(), &other.gateway_socket(), &export.volume)?;
    ensure_contains(&said, "another Ceph client has the image")?;
    ensure_contains(&said, "--force")?;
    load.wait_for_progress(PROGRESS)?;

    load.threaten();
    rig.gateway().stop()?;
    let second = Export::start_by_force(other.dir(), &other.gateway_socket(), &export.volume)?;
    let mut client = second.connect()?;
    let zeros = vec![0; 1 << 20];
    for at in (0..EXPORT_BYTES).step_by(zeros.len()) {
        client.write(at, &zeros)?;
    }

    rig.gateway().cont()?;
    load.end_of_ownership()?;
    for at in (0..EXPORT_BYTES).step_by(zeros.len()) {
        ensure!(client.read(at, zeros.len() as u32)? == zeros, "a late write: offset={at}");
    }
    Ok(())
}

/// Ceph blocklists a whole connection when the lock of one of its images is broken. The others go
/// on.
fn another_image_is_taken(rig: &mut Rig, stalls: &mut Stalls) -> anyhow::Result<()> {
    let volumes = (0..5).map(|number| rig.serve(&format!("shared{number}"), EXPORT_BYTES));
    let exports = volumes.collect::<anyhow::Result<Vec<Export>>>()?;
    let start = |export: &Export| Workload::start(export, 1);
    let mut loads: Vec<Workload> = exports.iter().map(start).collect();
    loads.iter().try_for_each(|load| load.wait_for_progress(PROGRESS))?;
    let other = other_host(rig, "")?;
    let robbed = loads.remove(0);
    robbed.threaten();
    let _second = Export::start_by_force(other.dir(), &other.gateway_socket(), &exports[0].volume)?;
    robbed.end_of_ownership()?;
    loads.iter().try_for_each(|load| load.wait_for_progress(PROGRESS))?;
    let longest = loads.iter().map(Workload::longest_wait).max().context("loads")?;
    stalls.add("another image taken", longest);
    finish_all(loads)?;
    ensure!(
        rig.gateway().log()?.contains("Ceph has shut this client out"),
        "five images share four connections"
    );
    Ok(())
}

/// While a gateway is dead, another host writes its image and gives it back. nebd's unanswered
/// writes are older.
fn written_elsewhere(rig: &mut Rig, _: &mut Stalls) -> anyhow::Result<()> {
    let export = rig.serve("elsewhere", EXPORT_BYTES)?;
    let load = Workload::start(&export, 1);
    load.wait_for_progress(PROGRESS)?;
    load.threaten();
    rig.gateway_mut().kill9()?;
    let other = other_host(rig, "")?;
    let mut second = Export::start_by_force(other.dir(), &other.gateway_socket(), &export.volume)?;
    second.nebd.terminate(RECOVERY_LIMIT)?;
    rig.gateway_mut().start()?;
    load.end_of_ownership().map(drop)
}

fn foreign_clients(rig: &mut Rig, _: &mut Stalls) -> anyhow::Result<()> {
    let export = rig.serve("foreign", EXPORT_BYTES)?;
    let load = Workload::start(&export, 1);
    load.wait_for_progress(PROGRESS)?;
    let (dir, ceph) = (tempdir()?, ceph(rig)?);
    let diff = dir.path().join("diff").display().to_string();
    let said =
        ceph.rbd(&["bench", "--io-type", "write", "--io-total", "64K", "foreign"]).fails()?;
    ensure!(said.contains("Read-only"), "{said}");
    ceph.rbd(&["snap", "create", "foreign@one"]).run()?;
    load.wait_for_progress(PROGRESS)?;
    ceph.rbd(&["export-diff", "foreign@one", &diff]).run()?;
    ceph.rbd(&["resize", "--size", &format!("{}B", 2 * EXPORT_BYTES), "foreign"]).run()?;
    eventually("the new size", || {
        let client = export.connect()?;
        Ok(client.size() == 2 * EXPORT_BYTES)
    })?;
    load.finish_after(PROGRESS)
}

fn without_a_lock(rig: &mut Rig, stalls: &mut Stalls) -> anyhow::Result<()> {
    let size = format!("{EXPORT_BYTES}B");
    ceph(rig)?
        .rbd(&["create", "--size", &size, "--image-feature", "layering", "unlocked"])
        .run()?;
    let said = Export::refused(rig.dir(), &rig.gateway_socket(), "rbd:rbd/unlocked")?;
    ensure!(said.contains("rbd feature enable rbd/unlocked exclusive-lock"), "{said}");
    let mut other = other_host(rig, UNLOCKED)?;
    let export = other.export("rbd:rbd/unlocked", false)?;
    let load = Workload::start(&export, 1);
    load.wait_for_progress(PROGRESS)?;
    other.gateway_mut().restart()?;
    load.wait_for_progress(PROGRESS)?;
    stalls.add("gateway killed, no lock", load.longest_wait());

    // An attempt that fails must leave the image to its holder.
    let dir = tempdir()?;
    let weak = Rig::file_with(&(weak_user(ceph(rig)?, "feeble", dir.path())? + UNLOCKED))?;
    let said = Export::refused_by_force(weak.dir(), &weak.gateway_socket(), &export.volume)?;
    ensure!(said.contains("Ceph's user has not the rights"), "{said}");
    other.upgrade(None)?;
    load.wait_for_progress(PROGRESS)?;

    let third = other_host(rig, UNLOCKED)?;
    let said = Export::refused(third.dir(), &third.gateway_socket(), "rbd:rbd/unlocked")?;
    ensure!(said.contains("another Ceph client has the image"), "{said}");
    load.threaten();
    let second = Export::start_by_force(third.dir(), &third.gateway_socket(), &export.volume)?;
    verify(&second.socket, &second.volume, &mut load.end_of_ownership()?)
}

/// A gateway can not take the lock of its dead predecessor then. Guests wait until the user has the
/// right.
fn without_the_right_to_blocklist(rig: &mut Rig, _: &mut Stalls) -> anyhow::Result<()> {
    let dir = tempdir()?;
    let ceph = ceph(rig)?;
    ceph.rbd(&["create", "--size", &format!("{EXPORT_BYTES}B"), "weak"]).run()?;
    let mut weak = Rig::file_with(&weak_user(ceph, "weak", dir.path())?)?;
    let export = weak.export("rbd:rbd/weak", false)?;
    let load = Workload::start(&export, 1);
    load.wait_for_progress(PROGRESS)?;
    weak.gateway_mut().restart()?;
    weak.gateway().wait_for_log("Ceph's user has not the rights", RECOVERY_LIMIT)?;
    ceph.ceph(&["auth", "caps", "client.weak", "mon", "profile rbd", "osd", OSD_RIGHTS])?;
    load.finish_after(PROGRESS)
}

fn snapshots(rig: &mut Rig, _: &mut Stalls) -> anyhow::Result<()> {
    let export = rig.serve("base", 4 << 20)?;
    let mut client = export.connect()?;
    client.write(0, &[1; 4096])?;
    ceph(rig)?.rbd(&["snap", "create", "base@one"]).run()?;
    client.write(0, &[2; 4096])?;
    let said = Export::refused(rig.dir(), &rig.gateway_socket(), "rbd:rbd/base@one")?;
    ensure!(said.contains("add --read-only"), "{said}");
    let old = rig.export("rbd:rbd/base@one", true)?;
    let mut reader = old.connect()?;
    ensure!(reader.read(0, 4096)? == [1; 4096], "the old content");
    rig.upgrade(None)?;
    ensure!(reader.read(0, 4096)? == [1; 4096], "also after an upgrade");
    ensure!(client.read(0, 4096)? == [2; 4096], "the new content");
    Ok(())
}

/// Requests wait for the OSDs. A gateway that starts without a monitor says so, and goes on when it
/// is back.
fn ceph_is_away(rig: &mut Rig, _: &mut Stalls) -> anyhow::Result<()> {
    let export = rig.serve("away", EXPORT_BYTES)?;
    let load = Workload::start(&export, 1);
    load.wait_for_progress(PROGRESS)?;
    ceph(rig)?.server(1).stop()?;
    ceph(rig)?.server(0).stop()?;
    rig.gateway_mut().restart()?;
    rig.gateway().wait_for_log("Ceph does not answer", RECOVERY_LIMIT)?;
    ceph(rig)?.server(0).cont()?;
    ceph(rig)?.server(1).cont()?;
    load.finish_after(PROGRESS)
}
