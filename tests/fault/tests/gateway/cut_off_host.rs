//! A host loses the metadata server, but not the chunkservers, and another host opens its volumes
//! (`one_writer`). As soon as the other host serves, all clients of the first one get errors,
//! whatever they read or write. Before that, they notice nothing.

use anyhow::{Context, ensure};
use spline_client::{ClientConfig, ClusterClient, SessionOptions};
use spline_fault::wait::join;
use spline_fault::{block, eventually, retry};
use spline_harness::nbd::errno::ESHUTDOWN;
use spline_harness::nbd::{Connection, Kind, Receiver, Sender};
use spline_harness::{Cluster, Export, Process, Shape, ensure_contains};

/// Every volume has four segments. The first host never allocates two of them.
const SIZE: &str = "4G";
/// A block of a segment that the first host has written to, and the second one never uses.
const OLD: u64 = 0;
/// A block of a segment that only the second host writes to.
const NEW: u64 = (2 << 30) / block::BYTES as u64;

/// A client of the first host. It waits for answers with a time limit, because a request may hang.
struct Client {
    sender: Sender,
    receiver: Option<Receiver>,
    _export: Export,
}

impl Client {
    /// With `written`, writes once first, so that the volume has a segment.
    fn new(cluster: &Cluster, volume: &str, written: bool) -> anyhow::Result<Self> {
        let export = cluster.serve(volume, SIZE)?;
        let mut connection = export.connect()?;
        if written {
            connection.write(0, &block::fill(OLD, 1))?;
        }
        let (sender, receiver) = connection.split()?;
        Ok(Self { sender, receiver: Some(receiver), _export: export })
    }

    fn send(&mut self, kind: Kind, number: u64) -> anyhow::Result<()> {
        let data = if kind == Kind::Write { block::fill(number, 2) } else { Vec::new() };
        self.sender.send(kind, number, number * block::BYTES as u64, block::BYTES as u32, &data)
    }

    /// The error number of the next answer, and the version in the block that was read.
    fn answer(&mut self, kind: Kind, number: u64) -> anyhow::Result<(u32, u64)> {
        let mut receiver = self.receiver.take().context("an answer was waited for in vain")?;
        let thread = std::thread::spawn(move || {
            let errno = receiver.reply()?.context("connection ended")?.errno;
            let mut data = vec![0; block::BYTES];
            if errno == 0 && kind == Kind::Read {
                receiver.data(&mut data)?;
            }
            anyhow::Ok((receiver, errno, data))
        });
        let (receiver, errno, data) = join("an answer", thread)?;
        self.receiver = Some(receiver);
        Ok((errno, block::read(number, &data).map_err(anyhow::Error::msg)?))
    }

    fn call(&mut self, kind: Kind, number: u64) -> anyhow::Result<(u32, u64)> {
        self.send(kind, number)?;
        self.answer(kind, number)
    }
}

/// Opens a session and closes it again without any request to a chunkserver. Gateways of older
/// builds do that if they write nothing, because they do not announce their sessions to the
/// copysets.
fn has_it_unheard(cluster: &Cluster, volume: &str) -> anyhow::Result<()> {
    let config =
        ClientConfig { mds: vec![cluster.mds_address().to_string()], ..ClientConfig::default() };
    tokio::runtime::Runtime::new()?.block_on(async {
        let client =
            ClusterClient::new(config, &mut prometheus_client::registry::Registry::default());
        let name = volume.parse().map_err(anyhow::Error::msg)?;
        let opened = client.open_session(&name, "older", SessionOptions::default()).await?;
        Ok(client.close_session(opened.volume, opened.epoch).await?)
    })
}

/// Number of sessions that a gateway has announced to all copysets of their volumes in the
/// background.
fn told_meanwhile(gateway: &Process) -> anyhow::Result<usize> {
    Ok(gateway.log()?.matches("older sessions are shut out, beside what is served").count())
}

#[test]
fn its_clients_get_errors_as_soon_as_another_host_serves() -> anyhow::Result<()> {
    let cluster = Cluster::start_as(&Shape { lease: "3s", wired: true, ..Shape::default() })?;
    let (mut other, other_socket) = cluster.second_gateway()?;
    let there = cluster.dir().join("other");
    std::fs::create_dir(&there)?;
    let client = |volume, written| Client::new(&cluster, volume, written);
    let open = |volume, force| -> anyhow::Result<(Export, Connection)> {
        let export = if force {
            Export::start_by_force(&there, &other_socket, volume)?
        } else {
            Export::start(&there, &other_socket, volume, false)?
        };
        let connection = export.connect()?;
        Ok((export, connection))
    };
    let write = |connection: &mut Connection| {
        let data = block::fill(NEW, 3);
        connection.write(NEW * data.len() as u64, &data)
    };
    let (mut forced, mut forced_reader) = (client("forced", true)?, client("forced-hole", true)?);
    let (mut writer, mut reader) = (client("writer", true)?, client("reader", true)?);
    let (mut of_hole, mut of_nothing) = (client("hole", true)?, client("nothing", false)?);
    let mut unheard = client("unheard", true)?;
    let (mut kept, mut forced_nothing) = (client("kept", true)?, client("forced-nothing", false)?);

    cluster.wire().cut();
    // By force, while the first host's leases are valid.
    let _forced = open("forced", true)?;
    let mut seen =
        vec![("a write beside a host that has forced its way", forced.call(Kind::Write, OLD)?.0)];
    let (_forced_hole, mut connection) = open("forced-hole", true)?;
    write(&mut connection)?;
    seen.push(("a read of what such a host has allocated", forced_reader.call(Kind::Read, NEW)?.0));
    let (_forced_nothing, mut connection) = open("forced-nothing", true)?;
    write(&mut connection)?;
    forced_nothing.send(Kind::Read, NEW)?;

    for volume in ["kept", "writer", "reader", "hole", "nothing", "unheard"] {
        cluster.wait_until_lease_is_over(volume)?;
    }
    let _writer = open("writer", false)?;
    seen.push(("a write where the other host has not been", writer.call(Kind::Write, OLD)?.0));
    let _reader = open("reader", false)?;
    seen.push(("a read where the other host has not been", reader.call(Kind::Read, OLD)?.0));
    let (_hole, mut connection) = open("hole", false)?;
    write(&mut connection)?;
    seen.push((
        "a read of a segment that the other host has allocated",
        of_hole.call(Kind::Read, NEW)?.0,
    ));

    // The previous session was closed, but the first host's was not. So this one is served at once,
    // and the first host's ends soon.
    has_it_unheard(&cluster, "unheard")?;
    let _unheard = open("unheard", false)?;
    eventually("an error where no other host has been", || {
        Ok(unheard.call(Kind::Write, OLD)?.0 == ESHUTDOWN)
    })?;
    // It also does not matter which build opened the session that a nebd resumes.
    other.kill9()?;
    let before = told_meanwhile(&other)?;
    other.start()?;
    eventually("copysets to hear of a resumed session", || Ok(told_meanwhile(&other)? > before))?;

    // No other gateway opens this volume, so it does not matter that its lease has expired long
    // ago.
    let found =
        [kept.call(Kind::Write, OLD)?, kept.call(Kind::Read, OLD)?, kept.call(Kind::Read, NEW)?];
    ensure!(
        found == [(0, 0), (0, 2), (0, 0)],
        "errors though nobody else has opened it: {found:?}"
    );

    let (_nothing, mut connection) = open("nothing", false)?;
    write(&mut connection)?;
    of_nothing.send(Kind::Read, NEW)?;
    // The first host knows no chunks of these volumes, so it can only learn from the metadata
    // server.
    cluster.wire().repair();
    seen.push((
        "a read of an empty volume that was forced",
        forced_nothing.answer(Kind::Read, NEW)?.0,
    ));
    seen.push(("a read of a volume that was empty", of_nothing.answer(Kind::Read, NEW)?.0));
    ensure!(
        seen.iter().all(|(_, errno)| *errno == ESHUTDOWN),
        "served although another host serves too: {seen:?}"
    );
    Ok(())
}

/// The gateway is killed, so its volume is not closed. Two of three chunkservers are down when it
/// is opened again.
#[test]
fn an_open_names_the_copysets_that_it_waits_for() -> anyhow::Result<()> {
    let mut cluster = Cluster::start()?;
    drop(Client::new(&cluster, "disk", true)?);
    drop(Client::new(&cluster, "forced", true)?);
    cluster.gateway.restart()?;

    cluster.chunkservers[1..].iter_mut().try_for_each(spline_harness::Process::kill9)?;
    let socket = cluster.gateway_socket();
    let dir = cluster.dir().join("again");
    std::fs::create_dir(&dir)?;
    let opening = std::thread::spawn(move || Export::start(&dir, &socket, "disk", false));

    let log = cluster.dir().join("again/nebd-disk.log");
    retry("nebd to say what it waits for", || {
        let said = std::fs::read_to_string(&log)?;
        ensure_contains(&said, "see spline cluster status --copysets; ")?;
        ensure_contains(&said, "volume=disk copysets=")
    })?;
    ensure!(!opening.is_finished(), "serves though the session before may still write");

    // As if their disks were lost for good: the rest of the volume is served.
    let forced = Export::start_by_force(cluster.dir(), &cluster.gateway_socket(), "forced")?;
    cluster.chunkservers[1].start()?;
    let export = opening.join().map_err(|_| anyhow::anyhow!("panicked"))??;
    for (export, volume) in [(export, "disk"), (forced, "forced")] {
        let mut client = export.connect()?;
        let seen = client.read(0, block::BYTES as u32)?;
        ensure!(block::read(OLD, &seen) == Ok(1), "the first write is there: volume={volume}");
    }
    Ok(())
}
