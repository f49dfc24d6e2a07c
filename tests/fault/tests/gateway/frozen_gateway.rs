//! A gateway is suspended with requests in flight, and continued long after another process has
//! taken its volume and acknowledged newer writes to the same blocks. None of the old requests has
//! an effect (`no_late_duplicate`), neither on a disk nor in a guest's memory.

use anyhow::{Context, ensure};
use spline_fault::broken::build;
use spline_fault::guest::GuestLoad;
use spline_fault::history::History;
use spline_fault::wait::join;
use spline_fault::workload::{self, EXPORT_BYTES, PROGRESS, RECOVERY_LIMIT};
use spline_fault::{block, eventually};
use spline_harness::nbd::errno::ESHUTDOWN;
use spline_harness::nbd::{Connection, Receiver};
use spline_harness::vhost::DeviceOptions;
use spline_harness::{
    Cluster, Export, Process, Rig, Shape, binaries, ensure_contains, ports, rounds,
};
use std::path::Path;
use std::time::Duration;

/// Writes that chunkservers refused because of their epoch.
const REFUSED: &str = "spline_chunkserver_requests_total{op=\"write\",outcome=\"fenced\"}";
/// The block whose write is held in the network when its gateway is suspended.
const HELD: u64 = 0;
/// Blocks whose writes the gateway has received, or is about to receive.
const TAKEN: [u64; 4] = [1, 2, 3, 4];
/// Blocks whose writes arrive while the gateway is suspended.
const WAITING: [u64; 4] = [5, 6, 7, 8];
const BLOCKS: u64 = 9;

/// How long the old gateway stays suspended after the newer writes were answered.
fn sleep() -> Duration {
    Duration::from_secs(if rounds(1) > 1 { 60 } else { 2 })
}

fn write_all(client: &mut Connection, version: u64) -> anyhow::Result<()> {
    (0..BLOCKS).try_for_each(|number| block::store(client, number, version))
}

fn show(client: &mut Connection, version: u64) -> anyhow::Result<()> {
    for number in 0..BLOCKS {
        let found = block::load(client, number)?;
        ensure!(found == version, "block={number} version={found} expected={version}");
    }
    Ok(())
}

/// The error numbers of the next `count` answers.
fn answers(mut receiver: Receiver, count: usize) -> anyhow::Result<Vec<u32>> {
    let thread = std::thread::spawn(move || {
        let errors = (0..count).map(|_| Ok(receiver.reply()?.context("connection ended")?.errno));
        errors.collect::<anyhow::Result<Vec<u32>>>()
    });
    join("answers", thread)
}

/// A volume with version 1 in all blocks. Its gateway is suspended while writes of version 2 are in
/// flight at every stage.
struct Fixture {
    cluster: Cluster,
    export: Export,
    receiver: Receiver,
    /// Requests that were sent.
    sent: usize,
}

impl Fixture {
    /// With `taken`, the gateway itself has received some of the writes.
    fn new(taken: &[u64]) -> anyhow::Result<Self> {
        let cluster = Cluster::start_as(&Shape { proxied: true, ..Shape::default() })?;
        let export = cluster.serve("disk", &EXPORT_BYTES.to_string())?;
        let mut client = export.connect()?;
        write_all(&mut client, 1)?;
        let (mut sender, receiver) = client.split()?;
        cluster.hold().arm(&block::fill(HELD, 2)[..256]);
        block::send(&mut sender, HELD, 2)?;
        cluster.hold().wait_until_held(RECOVERY_LIMIT)?;
        taken.iter().try_for_each(|number| block::send(&mut sender, *number, 2))?;
        cluster.gateway.stop()?;
        WAITING.iter().try_for_each(|number| block::send(&mut sender, *number, 2))?;
        Ok(Self { cluster, export, receiver, sent: 1 + taken.len() + WAITING.len() })
    }
}

/// Releases the held data, continues the old gateway, and waits until one of its requests was
/// refused.
fn wake(cluster: &Cluster) -> anyhow::Result<()> {
    std::thread::sleep(sleep());
    let refused = cluster.metric_of_all(REFUSED);
    cluster.hold().release();
    cluster.gateway.cont()?;
    eventually("the late writes to be refused", || Ok(cluster.metric_of_all(REFUSED) > refused))
}

/// Checks that the content of the blocks does not change, after each chunkserver was down once.
fn stays(cluster: &mut Cluster, client: &mut Connection, version: u64) -> anyhow::Result<()> {
    show(client, version)?;
    cluster.chunkservers.iter_mut().try_for_each(Process::restart)?;
    show(client, version)
}

/// Another process of the same gateway, with its own administration address and no metrics.
fn process_again(cluster: &Cluster) -> anyhow::Result<Process> {
    let text = std::fs::read_to_string(cluster.dir().join("gateway.toml"))?;
    let (old, new) = (cluster.gateway_admin().to_string(), ports::free(1)?[0].to_string());
    let config = cluster.dir().join("gateway-again.toml");
    std::fs::write(&config, text.replace(&old, &new))?;
    let arguments = vec!["--config".into(), config.into(), "--metrics-listen=".into()];
    Ok(Process::new("gateway-again", binaries::find("spline-gateway")?, arguments, cluster.dir()))
}

/// Starts another process in place of the suspended gateway, like an operator who wrongly believes
/// that it is dead. nebd continues with the new one.
fn replace_by_hand(cluster: &Cluster) -> anyhow::Result<Process> {
    let mut again = process_again(cluster)?;
    again.start()?;
    eventually("the second process to end", || Ok(!again.is_running()?))?;
    ensure!(again.log()?.contains("another gateway runs with link_socket"), "{}", again.log_tail());
    for left in ["gateway.sock", "gateway.sock.lock"] {
        std::fs::remove_file(cluster.dir().join(left))?;
    }
    again.start()?;
    eventually("the second process to serve", || {
        again.assert_running()?;
        Ok(again.log()?.contains("gateway serves"))
    })?;
    ensure!(cluster.gateway.cut(&cluster.gateway_socket())? > 0, "links");
    Ok(again)
}

#[test]
fn a_frozen_gateway_that_was_replaced() -> anyhow::Result<()> {
    let Fixture { mut cluster, export, receiver, sent } = Fixture::new(&TAKEN)?;
    let _again = replace_by_hand(&cluster)?;
    ensure!(answers(receiver, sent)? == vec![0; sent], "every write is answered");
    let mut client = export.connect()?;
    write_all(&mut client, 3)?;
    wake(&cluster)?;
    stays(&mut cluster, &mut client, 3)
}

/// The guest keeps using the memory that contains the requests of the suspended gateway.
#[test]
fn a_frozen_gateway_that_has_requests_in_a_guests_memory() -> anyhow::Result<()> {
    let rig = Rig::cluster()?;
    let volume = rig.create("disk", EXPORT_BYTES)?;
    let export = rig.export_to_guest(&volume, DeviceOptions::default())?;
    let load = GuestLoad::start(&export.socket, History::new(workload::BLOCKS), 1);
    load.wait_for_progress(PROGRESS)?;
    // Not in the middle of a copy, which would go on: see "The link" in docs/internals/gateway.md.
    rig.gateway().stop_in_system_calls()?;
    let closed = |log: &str| log.matches("link is closed").count();
    let before = closed(&rig.gateway().log()?);
    let _again = replace_by_hand(rig.as_cluster())?;
    load.wait_for_progress(PROGRESS)?;
    std::thread::sleep(sleep());
    rig.gateway().cont()?;
    eventually("the old one to have let go of its links", || {
        Ok(closed(&rig.gateway().log()?) > before)
    })?;
    load.finish_after(PROGRESS)
}

#[test]
fn a_gateway_that_was_frozen_beyond_its_lease() -> anyhow::Result<()> {
    // Ignore requests that may have been answered before the suspension.
    let Fixture { mut cluster, receiver, sent, export: _first } = Fixture::new(&[])?;
    let (_other, socket) = cluster.second_gateway()?;
    ensure_contains(&Export::refused(cluster.dir(), &socket, "disk")?, "open on another gateway")?;
    cluster.wait_until_lease_is_over("disk")?;
    let dir = cluster.dir().join("other");
    std::fs::create_dir(&dir)?;
    let second = Export::start(&dir, &socket, "disk", false)?;
    let mut client = second.connect()?;
    show(&mut client, 1)?;
    write_all(&mut client, 3)?;
    wake(&cluster)?;
    ensure!(answers(receiver, sent)? == vec![ESHUTDOWN; sent], "the session is over");
    stays(&mut cluster, &mut client, 3)
}

/// The old process of an upgrade is suspended just after it has handed over its session, and
/// continued long after it was replaced.
fn in_the_middle_of_an_upgrade(mut rig: Rig) -> anyhow::Result<()> {
    let export = rig.serve("disk", EXPORT_BYTES)?;
    let mut client = export.connect()?;
    write_all(&mut client, 1)?;
    let (mut sender, receiver) = client.split()?;

    if let Rig::Cluster(cluster) = &rig {
        cluster.hold().arm(&block::fill(HELD, 2)[..256]);
    }
    (0..BLOCKS).try_for_each(|number| block::send(&mut sender, number, 2))?;
    if let Rig::Cluster(cluster) = &rig {
        cluster.hold().wait_until_held(RECOVERY_LIMIT)?;
    }

    // Message 11 hands over the session.
    let binary =
        build(rig.dir(), Path::new(env!("CARGO_BIN_EXE_broken_gateway")), "freezes-at-11")?;
    let upgrading = rig.begin_upgrade(Some(&binary))?;
    ensure!(answers(receiver, BLOCKS as usize)? == vec![0; BLOCKS as usize], "the new one answers");
    let old = rig.gateway().id().context("an old process")?;
    eventually("the old process to be frozen", || {
        Ok(std::fs::read_to_string(format!("/proc/{old}/stat"))?.contains(") T "))
    })?;

    let mut client = export.connect()?;
    write_all(&mut client, 3)?;
    if let Rig::Cluster(cluster) = &rig {
        wake(cluster)?;
    } else {
        std::thread::sleep(sleep());
        rig.gateway().cont()?;
    }

    let told = rig.end_upgrade(upgrading)?;
    ensure!(told["sessions"] == 1, "{told}");
    show(&mut client, 3)?;
    if let Rig::Cluster(cluster) = &mut rig {
        stays(cluster, &mut client, 3)?;
    }
    Ok(())
}

#[test]
fn an_old_process_that_is_frozen_in_the_middle_of_its_upgrade() {
    let cluster = Cluster::start_as(&Shape { proxied: true, ..Shape::default() }).expect("cluster");
    in_the_middle_of_an_upgrade(Rig::Cluster(Box::new(cluster)))
        .expect("cluster: nothing of the old one lands");
    in_the_middle_of_an_upgrade(Rig::file_unlent().expect("gateway"))
        .expect("file: nothing of the old one lands");
}

/// A file has no sessions. Its lock keeps a second gateway away for as long as the first one might
/// continue.
#[test]
fn a_frozen_gateway_keeps_its_file_locked() -> anyhow::Result<()> {
    let mut rig = Rig::file_unlent()?;
    let export = rig.serve("disk", EXPORT_BYTES)?;
    let mut client = export.connect()?;
    write_all(&mut client, 1)?;
    let (mut sender, _receiver) = client.split()?;
    rig.gateway().stop()?;
    (0..BLOCKS).try_for_each(|number| block::send(&mut sender, number, 2))?;

    let dir = rig.dir().join("other");
    std::fs::create_dir(&dir)?;
    let text = std::fs::read_to_string(rig.dir().join("gateway.toml"))?;
    let (old, new) = (rig.gateway_admin().to_string(), ports::free(1)?[0].to_string());
    let socket = dir.join("gateway.sock");
    let text = text
        .replace(&old, &new)
        .replace(&format!("{:?}", rig.gateway_socket()), &format!("{socket:?}"));
    std::fs::write(dir.join("gateway.toml"), text)?;
    let arguments =
        vec!["--config".into(), dir.join("gateway.toml").into(), "--metrics-listen=".into()];
    let mut other =
        Process::new("gateway-other", binaries::find("spline-gateway")?, arguments, &dir);
    other.start()?;
    eventually("the other gateway to serve", || {
        other.assert_running()?;
        Ok(other.log()?.contains("gateway serves"))
    })?;
    let said = Export::refused(&dir, &socket, &export.volume)?;
    ensure!(said.contains("file is in use by another process"), "{said}");
    rig.gateway_mut().kill9()?;
    // The requests that wait for the first gateway must not reach the other one.
    let second = Export::start(&dir, &socket, &export.volume, false)?;
    let mut client = Connection::open(&second.socket, &export.volume, RECOVERY_LIMIT)?;
    show(&mut client, 1)?;
    write_all(&mut client, 3)?;
    show(&mut client, 3)
}
