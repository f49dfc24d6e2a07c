//! Tests nebd between a real client's socket and a faulty gateway: what the client sees, and what
//! the gateway gets.

use crate::client::{Client, request};
use crate::gateway::{Behaviour, FakeGateway};
use prometheus_client::registry::Registry;
use spline_export::nbd::*;
use spline_export::status::Kind;
use spline_link::{Identity, Message, Mode, Refusal};
use spline_nebd::Config;
use spline_nebd::config::ExportConfig;
use spline_nebd::frontend::Nebd;
use spline_nebd::frontend::resources::Resources;
use spline_nebd::metrics::Families;
use spline_types::{BlockRequest, Epoch, Fault, OnUnavailable};
use std::io::Write;
use std::net::Shutdown;
use std::os::unix::net::UnixStream;
use std::path::PathBuf;
use std::time::Duration;

const SIZE: u64 = 64 << 20;

pub(crate) struct Paths {
    dir: tempfile::TempDir,
    pub(crate) gateway: FakeGateway,
}

impl Paths {
    pub(crate) fn new() -> Self {
        let dir = tempfile::tempdir().expect("temporary directory");
        let gateway = FakeGateway::new(&dir.path().join("gateway.sock"), SIZE);
        Self { dir, gateway }
    }

    pub(crate) fn nbd(&self) -> PathBuf {
        self.dir.path().join("nbd.sock")
    }

    fn spawn(&self) -> Nebd {
        self.spawn_as(&mut Registry::default(), ExportConfig::default()).remove(0)
    }

    /// Lets the gateway listen, and starts a nebd that serves clients.
    fn serve(&self, registry: &mut Registry) -> Nebd {
        self.gateway.listen();
        let mut nebd = self.spawn_as(registry, ExportConfig::default()).remove(0);
        nebd.wait_ready().expect("no error").expect("is ready");
        nebd
    }

    /// All parts of an export with these settings.
    pub(crate) fn spawn_as(&self, registry: &mut Registry, own: ExportConfig) -> Vec<Nebd> {
        let export = ExportConfig {
            volume: "disk0".into(),
            listen_unix: Some(self.nbd()),
            handshake_seconds: 1,
            stuck_seconds: 1,
            ..own
        };
        let config = Config {
            gateway_socket: self.dir.path().join("gateway.sock"),
            runtime_dir: self.dir.path().to_owned(),
            exports: vec![export],
            ..Config::default()
        };
        let export = config.check().expect("good").remove(0);
        let resources = Resources::take(&export).expect("free");
        Nebd::spawn(&export, resources, &Families::new(registry)).expect("starts")
    }

    pub(crate) fn status_file(&self) -> PathBuf {
        spline_export::status::path(self.dir.path(), Kind::Nbd, "disk0")
    }

    /// A gateway and a nebd that serve clients.
    pub(crate) fn serving() -> (Self, Nebd) {
        let paths = Self::new();
        let nebd = paths.serve(&mut Registry::default());
        (paths, nebd)
    }
}

#[test]
fn what_is_written_is_read_back_by_another_client() {
    let (paths, _nebd) = Paths::serving();
    let (mut one, mut two) = (Client::connect(&paths.nbd()), Client::connect(&paths.nbd()));
    for (cookie, length) in [(1, 1), (2, 4096), (3, 100_000), (4, 9 << 20)] {
        let data: Vec<u8> = (0..length).map(|at| (at * 7 + cookie as usize) as u8).collect();
        one.write(cookie, 513, &data);
        assert_eq!(one.reply(), (cookie, 0));
        assert!(two.read(cookie, 513, length as u32) == data, "{length} bytes");
    }
    for command in [CMD_FLUSH, CMD_TRIM, CMD_WRITE_ZEROES, CMD_CACHE] {
        assert_eq!(one.call(command, 9, 0, if command == CMD_FLUSH { 0 } else { 8192 }), (9, 0));
    }
    assert_eq!(two.read(5, 0, 8192), vec![0; 8192]);
    one.send(CMD_DISC, 0, 0, 0);
    assert_eq!(one.closed(), 0);
}

#[test]
fn replay_before_new() {
    let (paths, _nebd) = Paths::serving();
    let gateway = &paths.gateway;
    gateway.lock().manner = Behaviour::Hold;
    let mut client = Client::connect(&paths.nbd());
    for cookie in 1..=3u64 {
        client.write(cookie, cookie * 4096, &[cookie as u8; 4096]);
    }
    gateway.wait("the first link has three requests", |control| control.received.len() == 3);

    gateway.kill();
    client.write(4, 4 * 4096, &[4; 4096]);
    gateway.lock().manner = Behaviour::Answer;
    gateway.listen();
    let mut answered: Vec<_> = (0..4).map(|_| client.reply()).collect();
    answered.sort_unstable();
    assert_eq!(answered, [(1, 0), (2, 0), (3, 0), (4, 0)], "complete_once");

    let control = gateway.lock();
    assert_eq!(control.links, [Mode::Open, Mode::Resume { epoch: Epoch::new(1) }]);
    let on = |link| {
        control.received.iter().filter(move |(at, _)| *at == link).map(|(_, request)| *request)
    };
    let block = |request: BlockRequest| request.range.offset() / 4096;
    assert_eq!(on(0).map(block).collect::<Vec<_>>(), [1, 2, 3]);
    assert_eq!(on(1).map(block).collect::<Vec<_>>(), [1, 2, 3, 4]);
    assert!(on(0).zip(on(1)).all(|(first, again)| first == again), "a replay is the same request");
    assert!(on(1).map(|request| request.id).is_sorted(), "ids grow");
    drop(control);
    assert_eq!(client.read(5, 3 * 4096, 1), [3]);
}

#[test]
fn a_leaving_gateway_withdraws_and_the_guest_learns_nothing() {
    let (paths, _nebd) = Paths::serving();
    let gateway = &paths.gateway;
    gateway.lock().manner = Behaviour::Withdraw;
    let mut client = Client::connect(&paths.nbd());
    client.write(1, 0, b"abc");
    gateway.wait("the request was withdrawn", |control| control.received.len() == 1);
    gateway.say(&Message::Leaving);
    client.send(CMD_FLUSH, 2, 0, 0);
    gateway.lock().manner = Behaviour::Answer;
    gateway.kill();
    gateway.listen();
    let mut answered = [client.reply(), client.reply()];
    answered.sort_unstable();
    assert_eq!(answered, [(1, 0), (2, 0)]);
    assert_eq!(client.read(3, 0, 3), b"abc");
}

#[test]
fn faults_become_errors_and_the_connection_goes_on() {
    let (paths, _nebd) = Paths::serving();
    let mut client = Client::connect(&paths.nbd());
    for (fault, error) in [(Fault::NoSpace, 28), (Fault::Fenced, 108), (Fault::Corrupt, 5)] {
        paths.gateway.lock().manner = Behaviour::Fail(fault);
        assert_eq!(client.call(CMD_READ, 7, 0, 512), (7, error));
    }
    paths.gateway.lock().manner = Behaviour::Answer;
    assert_eq!(client.read(8, 0, 2), [0, 0]);
}

#[test]
fn only_the_guest_writes_to_its_disk_unless_the_volume_is_shared() {
    for (shared, error) in [(false, 1), (true, 0)] {
        let paths = Paths::new();
        paths.gateway.listen();
        let vhost_socket = Some(paths.nbd().with_extension("vhost"));
        let own = ExportConfig {
            vhost_socket,
            vhost_threads: Some(1),
            shared,
            ..ExportConfig::default()
        };
        let mut parts = paths.spawn_as(&mut Registry::default(), own);
        for part in &mut parts {
            part.wait_ready().expect("no error").expect("is ready");
        }
        let mut client = Client::connect(&paths.nbd());
        client.write(1, 0, &[1; 512]);
        assert_eq!(client.reply(), (1, error), "shared={shared}");
        // The gateway decides by this whether another writer is allowed.
        let mut writers = paths.gateway.lock().writers.clone();
        writers.sort_unstable();
        assert_eq!(writers, [shared, true], "shared={shared}");
    }
}

#[test]
fn a_lying_gateway_is_left_and_tried_again() {
    let (paths, _nebd) = Paths::serving();
    paths.gateway.lock().manner = Behaviour::Lie;
    let mut client = Client::connect(&paths.nbd());
    client.send(CMD_READ, 1, 0, 16);
    paths.gateway.wait("nebd comes back", |control| control.links.len() > 1);
    paths.gateway.lock().manner = Behaviour::Answer;
    assert_eq!(client.reply(), (1, 0));
}

#[test]
fn fail_after_ends_the_wait_while_no_gateway_is_there() {
    let paths = Paths::new();
    paths.gateway.lock().on_unavailable = OnUnavailable::FailAfter(Duration::from_millis(200));
    let _nebd = paths.serve(&mut Registry::default());
    let mut client = Client::connect(&paths.nbd());
    paths.gateway.lock().manner = Behaviour::Hold;
    client.send(CMD_READ, 1, 0, 512);
    paths.gateway.wait("the request came", |control| control.received.len() == 1);
    paths.gateway.kill();
    assert_eq!(client.reply(), (1, 5));
    assert_eq!(client.call(CMD_READ, 2, 0, 512), (2, 5));
    paths.gateway.lock().manner = Behaviour::Answer;
    paths.gateway.listen();
    paths.gateway.wait("nebd is back", |control| control.links.len() == 2);
    assert_eq!(client.read(3, 0, 1), [0]);
}

#[test]
fn a_refused_volume_ends_the_start_with_the_reason() {
    for refusal in
        [Refusal::NotFound, Refusal::Held, Refusal::Replaced, Refusal::Version, Refusal::Internal]
    {
        let paths = Paths::new();
        paths.gateway.lock().refuse = Some(refusal);
        paths.gateway.listen();
        let error = paths.spawn().wait_ready().expect_err("refused");
        assert!(error.to_string().contains(&format!("refused as {refusal:?}")), "{error:#}");
        assert!(!paths.nbd().exists());
    }
}

#[test]
fn clients_are_let_in_only_once_the_gateway_serves() {
    let paths = Paths::new();
    let mut nebd = paths.spawn();
    paths.gateway.lock().refuse = Some(Refusal::Unavailable);
    paths.gateway.listen();
    paths.gateway.wait("nebd was told to wait", |control| !control.links.is_empty());
    assert!(UnixStream::connect(paths.nbd()).is_err());
    assert!(std::fs::read(paths.status_file()).expect("claimed").is_empty());
    paths.gateway.lock().refuse = None;
    let uris = nebd.wait_ready().expect("no error").expect("is ready");
    assert_eq!(uris, [format!("nbd+unix:///?socket={}", paths.nbd().display())]);
    Client::connect(&paths.nbd());
    assert!(!std::fs::read(paths.status_file()).expect("is there").is_empty());
    assert_eq!(
        paths.gateway.lock().links.last(),
        Some(&Mode::Open),
        "it never had the volume before"
    );
}

#[test]
fn a_stop_while_waiting_for_the_gateway_is_no_error() {
    let paths = Paths::new();
    let mut nebd = paths.spawn();
    nebd.stopper().expect("has one").stop();
    assert!(nebd.wait_ready().expect("no error").is_none());
}

#[test]
fn a_lost_session_fails_everything_as_shutting_down() {
    let (paths, _nebd) = Paths::serving();
    paths.gateway.lock().manner = Behaviour::Hold;
    let mut client = Client::connect(&paths.nbd());
    client.send(CMD_READ, 1, 0, 512);
    paths.gateway.wait("the request came", |control| control.received.len() == 1);
    paths.gateway.say(&Message::Lost);
    assert_eq!(client.reply(), (1, 108));
    client.write(2, 0, b"x");
    assert_eq!(client.reply(), (2, 108));
}

#[test]
fn a_resumed_session_that_is_held_elsewhere_is_lost() {
    let (paths, _nebd) = Paths::serving();
    paths.gateway.kill();
    paths.gateway.lock().refuse = Some(Refusal::Held);
    paths.gateway.listen();
    let mut client = Client::connect(&paths.nbd());
    assert_eq!(client.call(CMD_READ, 1, 0, 512), (1, 108));
}

#[test]
fn after_a_loss_no_client_is_served() {
    let (paths, _nebd) = Paths::serving();
    paths.gateway.lock().manner = Behaviour::Hold;
    let mut old = Client::connect(&paths.nbd());
    old.write(1, 0, b"old");
    paths.gateway.wait("the request came", |control| control.received.len() == 1);

    paths.gateway.kill();
    paths.gateway.lock().manner = Behaviour::Answer;
    paths.gateway.lock().refuse = Some(Refusal::Held);
    paths.gateway.listen();
    assert_eq!(old.reply(), (1, 108));

    // A client that connects later may be the old one, which sends its write again.
    paths.gateway.lock().refuse = None;
    let mut late = Client::connect(&paths.nbd());
    for client in [&mut old, &mut late] {
        assert_eq!(client.call(CMD_READ, 2, 0, 512), (2, 108));
        client.write(3, 0, b"old");
        assert_eq!(client.reply(), (3, 108));
    }
    assert_eq!(paths.gateway.lock().links, [Mode::Open, Mode::Resume { epoch: Epoch::new(1) }]);
}

#[test]
fn what_waited_does_not_go_to_another_volume_of_the_name() {
    let (paths, _nebd) = Paths::serving();
    let gateway = &paths.gateway;
    gateway.lock().manner = Behaviour::Hold;
    let mut old = Client::connect(&paths.nbd());
    old.write(1, 0, b"old");
    gateway.wait("the request came", |control| control.received.len() == 1);
    gateway.kill();
    old.write(2, 4096, b"old");
    let mut control = gateway.lock();
    (control.manner, control.identity) = (Behaviour::Answer, Identity::new(0, 2).expect("not 0"));
    drop(control);
    gateway.listen();
    let mut answered = [old.reply(), old.reply()];
    answered.sort_unstable();
    assert_eq!(answered, [(1, 108), (2, 108)]);
    // New clients are not served with the other volume either, because they may know the first one.
    let mut late = Client::connect(&paths.nbd());
    assert_eq!(late.call(CMD_READ, 3, 0, 512), (3, 108));
    assert_eq!(gateway.lock().received.len(), 1, "nothing went to the other volume");
}

#[test]
fn a_resized_volume_is_served_to_its_new_end() {
    let (paths, _nebd) = Paths::serving();
    let mut client = Client::connect(&paths.nbd());
    assert_eq!(client.call(CMD_READ, 1, SIZE - 512, 1024), (1, 22));
    paths.gateway.say(&Message::Resized { size: SIZE / 2 });
    // An answer on the same link comes after the message about the size.
    assert_eq!(client.read(2, 0, 1), [0]);
    client.write(3, SIZE / 2, b"x");
    assert_eq!(client.reply(), (3, 28));
}

#[test]
fn a_client_that_never_reads_stalls_only_itself() {
    let (paths, _nebd) = Paths::serving();
    let _greedy = greedy(&paths, 50);
    paths.gateway.wait("its first reads came", |control| !control.received.is_empty());
    let mut polite = Client::connect(&paths.nbd());
    for cookie in 0..50 {
        assert_eq!(polite.read(cookie, 4096, 4096), vec![0; 4096]);
    }
    let asked = asked_for(&paths, 8 << 20);
    assert!(asked < 20, "its unread replies hold it back: asked={asked}");
}

#[test]
fn a_half_closed_client_still_gets_its_answers() {
    let (paths, _nebd) = Paths::serving();
    paths.gateway.lock().manner = Behaviour::Hold;
    let mut client = Client::connect(&paths.nbd());
    // The same cookie twice: the server answers both requests.
    client.write(7, 0, b"abc");
    client.write(7, 0, b"abd");
    client.stream.shutdown(Shutdown::Write).expect("closes its side");
    paths.gateway.wait("both came", |control| control.received.len() == 2);
    paths.gateway.kill();
    paths.gateway.lock().manner = Behaviour::Answer;
    paths.gateway.listen();
    assert_eq!([client.reply(), client.reply()], [(7, 0), (7, 0)]);
    assert_eq!(client.closed(), 0);
    let mut next = Client::connect(&paths.nbd());
    assert_eq!(next.read(1, 0, 3), b"abd");
}

#[test]
fn a_client_that_breaks_the_protocol_is_cut_and_others_are_not() {
    let (paths, _nebd) = Paths::serving();
    let mut good = Client::connect(&paths.nbd());
    let mut garbage = Client::connect(&paths.nbd());
    garbage.stream.write_all(&[0x55; 28]).expect("writes");
    assert_eq!(garbage.closed(), 0);
    let mut silent = Client::knock(&paths.nbd());
    assert_eq!(silent.closed(), 0, "a handshake that takes too long");
    let mut oldstyle = Client::knock(&paths.nbd());
    oldstyle.stream.write_all(&request(CMD_READ, 0, 0, 512)).expect("writes");
    assert_eq!(oldstyle.closed(), 0);
    assert_eq!(good.read(1, 0, 1), [0]);
}

#[test]
fn too_long_writes_are_refused_and_the_stream_stays_in_step() {
    let (paths, _nebd) = Paths::serving();
    let mut client = Client::connect(&paths.nbd());
    client.write(1, 0, &vec![1; (32 << 20) + 1]);
    assert_eq!(client.reply(), (1, 22));
    assert_eq!(client.read(2, 0, 1), [0]);
}

#[test]
fn a_clean_stop_says_goodbye_and_leaves_nothing_behind() {
    let (paths, nebd) = Paths::serving();
    let mut client = Client::connect(&paths.nbd());
    client.write(1, 0, b"abc");
    assert_eq!(client.reply(), (1, 0));
    nebd.shutdown().expect("ends well");
    assert_eq!(client.closed(), 0);
    paths.gateway.wait("nebd said goodbye", |control| control.detached);
    assert!(!paths.nbd().exists());
    assert!(!paths.status_file().exists());
}

/// A client that asks for 8 MiB `count` times and reads none of it.
fn greedy(paths: &Paths, count: usize) -> Client {
    let mut client = Client::connect(&paths.nbd());
    client.stream.write_all(&request(CMD_READ, 1, 0, 8 << 20).repeat(count)).expect("writes");
    client
}

fn asked_for(paths: &Paths, length: u64) -> usize {
    let control = paths.gateway.lock();
    control.received.iter().filter(|(_, request)| request.range.length() == length).count()
}

pub(crate) fn page(registry: &Registry) -> String {
    let mut text = String::new();
    prometheus_client::encoding::text::encode(&mut text, registry).expect("encodes");
    text
}

#[test]
fn clients_that_never_read_share_one_budget() {
    let (paths, _nebd) = Paths::serving();
    let _greedy: Vec<_> = (0..10).map(|_| greedy(&paths, 50)).collect();
    paths.gateway.wait("the budget is used up", |control| control.received.len() >= 8);
    let mut polite = Client::connect(&paths.nbd());
    for cookie in 0..20 {
        assert!(polite.read(cookie, 4096, 2 << 20) == vec![0; 2 << 20], "its share is its own");
    }
    // There are 64 MiB, and 2 MiB for each of the ten clients.
    assert!((8..=10).contains(&asked_for(&paths, 8 << 20)), "{}", asked_for(&paths, 8 << 20));
}

#[test]
fn a_client_that_takes_nothing_is_not_cut_and_holds_up_nobody_s_small_requests() {
    let paths = Paths::new();
    let mut registry = Registry::default();
    let _nebd = paths.serve(&mut registry);

    let mut paused: Vec<_> = (0..2).map(|_| greedy(&paths, 4)).collect();
    paths.gateway.wait("both hold what they may", |control| control.received.len() == 8);
    let mut large = Client::connect(&paths.nbd());
    large.send(CMD_READ, 9, 0, 32 << 20);

    // A client's own share is enough for this, even after a large request that waits, and for as
    // long as that takes.
    let mut small = Client::connect(&paths.nbd());
    let data = vec![7; 2 << 20];
    let mut rounds = 0;
    while !page(&registry).contains("stuck_clients_total{volume=\"disk0\",thread=\"nbd\"} 2") {
        small.write(rounds, 0, &data);
        assert_eq!(small.reply(), (rounds, 0));
        rounds += 1;
        assert!(rounds < 100_000, "nobody is told of the paused clients");
    }
    assert_eq!(asked_for(&paths, 32 << 20), 0, "there is no memory for it");

    for client in &mut paused {
        for _ in 0..4 {
            assert_eq!(client.reply(), (1, 0));
            client.data(8 << 20);
        }
    }
    assert_eq!(large.reply(), (9, 0));
}

#[test]
fn a_large_request_gets_its_turn_among_many_busy_clients() {
    let paths = Paths::new();
    // The link must not be the limit here.
    paths.gateway.lock().bytes_max = 1 << 30;
    paths.gateway.lock().manner = Behaviour::Hold;
    let _nebd = paths.serve(&mut Registry::default());
    let mut busy: Vec<_> = (0..40).map(|_| Client::connect(&paths.nbd())).collect();
    for client in &mut busy {
        client.send(CMD_READ, 1, 0, 1 << 20);
    }
    paths.gateway.wait("all are busy", |control| control.received.len() == 40);
    let mut large = Client::connect(&paths.nbd());
    large.send(CMD_READ, 2, 0, 32 << 20);
    paths.gateway.wait("the large one came", |control| control.received.len() == 41);
}

#[test]
fn a_client_that_must_read_first_does_not_hold_its_turn() {
    let (paths, _nebd) = Paths::serving();
    let _greedy = [greedy(&paths, 4), greedy(&paths, 3)];
    paths.gateway.wait("both hold what they may", |control| control.received.len() == 7);
    let mut behind = Client::connect(&paths.nbd());
    // Sent together with the first request, so that it waits for memory before there is anything to
    // read.
    let both = [request(CMD_READ, 1, 0, 8 << 20), request(CMD_READ, 2, 0, 20 << 20)].concat();
    behind.stream.write_all(&both).expect("writes");
    paths.gateway.wait("its first came", |control| control.received.len() == 8);
    let mut other = Client::connect(&paths.nbd());
    assert!(other.read(3, 0, 4 << 20) == vec![0; 4 << 20]);
}

#[test]
fn what_dropped_clients_asked_for_counts_until_it_is_answered() {
    let (paths, _nebd) = Paths::serving();
    let gateway = &paths.gateway;
    gateway.lock().manner = Behaviour::Hold;
    for count in 1..=5 {
        let mut dropped = Client::connect(&paths.nbd());
        dropped.write(1, 0, &vec![1; 8 << 20]);
        gateway.wait("the write came", |control| control.received.len() == count);
    }
    gateway.lock().manner = Behaviour::Answer;
    let _greedy: Vec<_> = (0..4).map(|_| greedy(&paths, 50)).collect();
    gateway.wait("the rest is used up", |control| control.received.len() >= 8);
    let mut polite = Client::connect(&paths.nbd());
    for cookie in 0..20 {
        assert_eq!(polite.read(cookie, 4096, 4096), vec![0; 4096]);
    }
    // There are 24 MiB left, and 2 MiB for each of the four clients.
    let reads = asked_for(&paths, 8 << 20) - 5;
    assert!((3..=4).contains(&reads), "reads={reads}");
    // The next gateway answers the requests of disconnected clients, which frees their memory.
    gateway.kill();
    gateway.listen();
    assert!(polite.read(1, 0, 2 << 20) == vec![1; 2 << 20], "what they wrote was replayed");
}
