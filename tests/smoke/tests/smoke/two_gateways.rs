//! Two gateways and one volume: the second gateway is refused, unless it uses force. After that,
//! neither the unfinished requests of the first gateway have an effect (`one_writer`), nor those
//! that a nebd kept while its gateway was away (`no_late_duplicate`).

use anyhow::Context;
use spline_fault::wait::join;
use spline_fault::workload::RECOVERY_LIMIT;
use spline_fault::{block, eventually};
use spline_harness::nbd::errno::ESHUTDOWN;
use spline_harness::nbd::{Connection, Kind, Receiver, Sender};
use spline_harness::{Cluster, Export, Process, Shape};

/// Writes that chunkservers refused because of their epoch.
const REFUSED: &str = "spline_chunkserver_requests_total{op=\"write\",outcome=\"fenced\"}";
/// Blocks in one chunk: the write to the first is held in the network, the write to the second is
/// in the suspended gateway, and the third is not written.
const HELD: u64 = 0;
const DELAYED: u64 = 1;
const OTHER: u64 = 2;

fn write(client: &mut Connection, number: u64, version: u64) {
    block::store(client, number, version).expect("writes");
}

fn read(client: &mut Connection, number: u64) -> u64 {
    block::load(client, number).expect("a whole block")
}

fn send_write(sender: &mut Sender, number: u64, version: u64) {
    block::send(sender, number, version).expect("sends");
}

/// The error numbers of the next `count` answers.
fn answers(mut receiver: Receiver, count: usize) -> anyhow::Result<(Receiver, Vec<u32>)> {
    let thread = std::thread::spawn(move || {
        let errors = (0..count).map(|_| Ok(receiver.reply()?.context("connection ended")?.errno));
        let errors = errors.collect::<anyhow::Result<Vec<u32>>>();
        errors.map(|errors| (receiver, errors))
    });
    join("answers", thread)
}

struct Fixture {
    cluster: Cluster,
    first: Export,
    _other: Process,
    other_socket: std::path::PathBuf,
}

impl Fixture {
    /// A volume that the first gateway serves, with version 1 in every block, and a second gateway
    /// that was refused.
    fn new() -> Self {
        let cluster =
            Cluster::start_as(&Shape { proxied: true, ..Shape::default() }).expect("cluster");
        let first = cluster.serve("disk", "1G").expect("export");
        let (other, other_socket) = cluster.second_gateway().expect("a second gateway");
        Self { cluster, first, _other: other, other_socket }
    }
}

#[test]
fn a_forced_open_fences_the_first_gateway() {
    let Fixture { mut cluster, first, _other, other_socket } = Fixture::new();
    let mut old = first.connect().expect("connects");
    [HELD, DELAYED, OTHER].into_iter().for_each(|number| write(&mut old, number, 1));
    let said = Export::refused(cluster.dir(), &other_socket, "disk").expect("is refused");
    assert!(said.contains("open on another gateway") && said.contains("--force"), "{said}");
    write(&mut old, OTHER, 2);

    // One write is held in the network, one is in the first gateway, which is suspended.
    let (mut sender, receiver) = old.split().expect("splits");
    cluster.hold().arm(&block::fill(HELD, 2)[..256]);
    send_write(&mut sender, HELD, 2);
    cluster.hold().wait_until_held(RECOVERY_LIMIT).expect("is held");
    cluster.gateway.stop().expect("stops");
    send_write(&mut sender, DELAYED, 2);

    let second =
        Export::start_by_force(cluster.dir(), &other_socket, "disk").expect("takes the volume");
    let mut new = second.connect().expect("connects");
    assert_eq!([HELD, DELAYED, OTHER].map(|number| read(&mut new, number)), [1, 1, 2]);
    [HELD, DELAYED].into_iter().for_each(|number| write(&mut new, number, 3));

    let refused = cluster.metric_of_all(REFUSED);
    cluster.hold().release();
    eventually("the held write to be refused", || Ok(cluster.metric_of_all(REFUSED) > refused))
        .expect("a chunkserver refuses it");
    cluster.gateway.cont().expect("goes on");
    let (receiver, errors) = answers(receiver, 2).expect("the first one's client is answered");
    assert_eq!(errors, [ESHUTDOWN; 2]);
    // A client of a lost session must not read old data.
    sender
        .send(Kind::Read, 9, HELD * block::BYTES as u64, block::BYTES as u32, &[])
        .expect("sends");
    assert_eq!(answers(receiver, 1).expect("is answered").1, [ESHUTDOWN]);

    let expected = [3, 3, 2];
    assert_eq!([HELD, DELAYED, OTHER].map(|number| read(&mut new, number)), expected);
    cluster.chunkservers.iter_mut().for_each(|server| server.restart().expect("restarts"));
    assert_eq!([HELD, DELAYED, OTHER].map(|number| read(&mut new, number)), expected);
    // The first gateway does not get the volume back without force.
    let said =
        Export::refused(cluster.dir(), &cluster.gateway_socket(), "disk").expect("is refused");
    assert!(said.contains("open on another gateway"), "{said}");
}

#[test]
fn a_forced_open_takes_the_volume_back() {
    let Fixture { cluster, first, _other, other_socket } = Fixture::new();
    let second =
        Export::start_by_force(cluster.dir(), &other_socket, "disk").expect("takes the volume");
    let mut new = second.connect().expect("connects");
    write(&mut new, HELD, 1);
    drop(second);
    // At once, before the first gateway has renewed its lease: it still has links of its lost
    // session.
    let third = Export::start_by_force(cluster.dir(), &cluster.gateway_socket(), "disk")
        .expect("takes it back");
    let mut newest = third.connect().expect("connects");
    assert_eq!(read(&mut newest, HELD), 1);
    write(&mut newest, HELD, 2);
    assert_eq!(read(&mut newest, HELD), 2);
    drop(first);
}

#[test]
fn waiting_writes_do_not_overwrite_those_of_another_gateway() {
    let Fixture { mut cluster, first, _other, other_socket } = Fixture::new();
    let mut old = first.connect().expect("connects");
    write(&mut old, HELD, 1);
    cluster.gateway.kill9().expect("dies");
    let (mut sender, receiver) = old.split().expect("splits");
    send_write(&mut sender, HELD, 2);

    // Meanwhile another gateway opens and closes the volume, so no gateway has it when the first
    // one returns.
    let mut second =
        Export::start_by_force(cluster.dir(), &other_socket, "disk").expect("takes the volume");
    let mut new = second.connect().expect("connects");
    write(&mut new, HELD, 3);
    new.close().expect("closes");
    second.nebd.terminate(RECOVERY_LIMIT).expect("ends");
    cluster.wait_until_closed("disk").expect("is given back");

    cluster.gateway.start().expect("starts");
    let (receiver, errors) = answers(receiver, 1).expect("the waiting client is answered");
    assert_eq!(errors, [ESHUTDOWN]);
    // The old client cannot continue, not even over a new connection.
    send_write(&mut sender, HELD, 4);
    assert_eq!(answers(receiver, 1).expect("is answered").1, [ESHUTDOWN]);
    let (mut sender, receiver) = first.connect().expect("connects").split().expect("splits");
    send_write(&mut sender, HELD, 5);
    assert_eq!(answers(receiver, 1).expect("is answered").1, [ESHUTDOWN]);

    // A new export has the newest data.
    drop(first);
    let mut fresh = cluster.export("disk", false).expect("export");
    let mut client = fresh.connect().expect("connects");
    assert_eq!(read(&mut client, HELD), 3);
    write(&mut client, HELD, 6);
    fresh.nebd.terminate(RECOVERY_LIMIT).expect("ends");
}
