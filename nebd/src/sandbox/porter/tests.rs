//! A porter in a thread, between a test that asks like a nebd and answers like a gateway.

use super::event_loop::{Gone, Orders, SharedState};
use super::files::Files;
use super::grant::{Grant, GrantViolation};
use super::*;
use crate::sandbox::confinement::Reach;
use rustix::event::{PollFd, PollFlags, poll};
use rustix::net::{AddressFamily, SocketFlags, SocketType, socketpair};
use spline_link::{
    Accepted, FEATURE_CHANGES, FEATURE_SHARED, FEATURE_WAITS, Identity, InstanceId, LinkVersion,
    Mode, Refusal, Refused, VersionRange, VolumeTraits, Welcome,
};
use spline_types::{BlockSize, Epoch, Geometry, OnUnavailable};
use std::io::Write;
use std::os::unix::net::UnixListener;
use std::thread::JoinHandle;

fn grant(volume: &str) -> Grant {
    Grant::to_write(volume.parse().expect("a name"))
}

fn hello(volume: &str) -> Hello {
    Hello::new(volume.parse().expect("a name"), InstanceId(1))
}

fn resumed(volume: &str, epoch: u64) -> Hello {
    Hello {
        mode: Mode::Resume { epoch: Epoch::new(epoch) },
        identity: Identity::new(0, 7),
        ..hello(volume)
    }
}

fn welcome(epoch: u64, features: u64) -> Vec<u8> {
    let accepted = Accepted {
        version: LinkVersion::V6,
        features,
        epoch: Epoch::new(epoch),
        identity: Identity::new(0, 7).expect("not zero"),
        geometry: Geometry { size: 4096, block_size: BlockSize::B4096 },
        traits: VolumeTraits::default(),
        on_unavailable: OnUnavailable::Wait,
        request_bytes_max: 4096,
        requests_max: 1,
        bytes_max: 4096,
    };
    Welcome::Accepted(accepted).encode()
}

fn answer(socket: &OwnedFd) -> io::Result<Answer> {
    let mut answer = Answer::default();
    loop {
        poll(&mut [PollFd::new(socket, PollFlags::IN)], None)?;
        if let Some(whole) = answer.read(socket.as_fd())? {
            return Ok(whole);
        }
    }
}

struct Rig {
    dir: tempfile::TempDir,
    gateway: UnixListener,
    porter: Porter,
    shared: JoinHandle<Gone>,
}

impl Rig {
    fn new(grants: &[Grant]) -> Self {
        let dir = tempfile::tempdir().expect("temporary directory");
        let path = |name| dir.path().join(name);
        for name in ["own", "pid.new", "other"] {
            std::fs::write(path(name), name).expect("writes");
        }
        let reach =
            Reach { removed: vec![path("own")], renamed: Some((path("pid.new"), path("pid"))) };
        let gateway = UnixListener::bind(path("gateway")).expect("binds");
        let pair =
            socketpair(AddressFamily::UNIX, SocketType::SEQPACKET, SocketFlags::CLOEXEC, None);
        let (asks, heard) = pair.expect("pairs");
        let orders = Orders { gateway: path("gateway"), grants: grants.to_vec(), nebd: 1 };
        let shared =
            SharedState::new(orders, Files::note(&reach).expect("notes"), heard).expect("makes");
        let shared = std::thread::spawn(move || {
            crate::sandbox::confinement::enter_as_porter(None, &reach).expect("confines");
            shared.work(None).expect("works")
        });
        Self { dir, gateway, porter: Porter(asks), shared }
    }

    /// Whether the porter connects to the gateway before it answers on `asked`.
    fn connects(&self, asked: &OwnedFd) -> bool {
        let mut watched =
            [PollFd::new(asked, PollFlags::IN), PollFd::new(&self.gateway, PollFlags::IN)];
        poll(&mut watched, None).expect("polls");
        !watched[1].revents().is_empty()
    }

    /// Asks for a link. Returns the socket for the answer, the gateway's end, and the hello that
    /// came there.
    fn call(&self, hello: &Hello) -> (OwnedFd, UnixStream, Hello) {
        let asked = self.porter.link(hello, &[]).expect("asks");
        assert!(self.connects(&asked), "{:?}", answer(&asked));
        let (mut gateway, _) = self.gateway.accept().expect("accepts");
        let mut bytes = hello.encode();
        gateway.read_exact(&mut bytes).expect("reads");
        (asked, gateway, Hello::decode(&bytes).expect("a hello").expect("whole").0)
    }

    /// What the gateway hears of `hello`, which it answers with `welcome`.
    fn heard(&self, hello: &Hello, welcome: &[u8]) -> Hello {
        let (asked, mut gateway, heard) = self.call(hello);
        gateway.write_all(welcome).expect("writes");
        assert_eq!(answer(&asked).expect("an answer").bytes, welcome);
        heard
    }

    fn refuses(&self, kind: u8, body: &[u8], why: GrantViolation) {
        let asked = self.porter.ask(kind, body, &[]).expect("asks").into();
        assert!(!self.connects(&asked), "the gateway hears of {why}");
        assert_eq!(
            answer(&asked).expect_err("refused").to_string(),
            format!("nebd's porter refuses {why}")
        );
    }
}

#[test]
fn no_gateway_hears_of_what_nebd_was_not_started_for() {
    let rich = Grant { shared: true, force: true, migrate: true, ..grant("rich") };
    let mut rig = Rig::new(&[rich, grant("own"), Grant { read_only: true, ..grant("golden") }]);
    let with = |features| Hello { features, ..hello("own") };
    rig.heard(&hello("own"), &welcome(1, 0));

    for _gateway in 0..2 {
        for (hello, why) in [
            (hello("other"), GrantViolation::Volume),
            (resumed("other", 1), GrantViolation::Volume),
            (Hello { read_only: true, ..hello("own@monday") }, GrantViolation::Volume),
            (Hello { identity: Identity::new(0, 8), ..hello("own") }, GrantViolation::Identity),
            (hello("golden"), GrantViolation::Write),
            (with(FEATURE_SHARED), GrantViolation::Shared),
            (Hello { force: true, ..hello("own") }, GrantViolation::Force),
            (with(FEATURE_WAITS), GrantViolation::Migrate),
            (with(FEATURE_CHANGES), GrantViolation::Migrate),
            (with(1 << 40), GrantViolation::Unknown),
            (
                Hello { versions: VersionRange { min: 3, max: 99 }, ..hello("own") },
                GrantViolation::Unknown,
            ),
        ] {
            rig.refuses(LINK, &hello.encode(), why);
        }
        // Half a hello, whose name nebd could complete on the link.
        rig.refuses(LINK, &hello("owner").encode()[..59], GrantViolation::Unknown);
        rig.refuses(99, &[], GrantViolation::Unknown);
        assert_eq!(rig.heard(&resumed("own", 1), &welcome(1, 0)), resumed("own", 1));
        let path = rig.dir.path().join("gateway");
        std::fs::remove_file(&path).expect("removes");
        rig.gateway = UnixListener::bind(&path).expect("binds");
    }
}

#[test]
fn a_name_stays_with_its_first_volume_and_a_snapshot_is_first_opened_by_its_name() {
    let rig = Rig::new(&[grant("own@monday"), grant("own")]);
    assert_eq!(rig.heard(&resumed("own@monday", 1), &welcome(1, 0)), hello("own@monday"));
    assert_eq!(rig.heard(&hello("own@monday"), &welcome(1, 0)).identity, Identity::new(0, 7));
    assert_eq!(rig.heard(&resumed("own", 1), &welcome(1, 0)), resumed("own", 1));
}

#[test]
fn a_block_device_keeps_its_snapshot_whatever_that_is_called_now() {
    let known = Some(spline_export::record::KnownSession { epoch: 1, identity: (0, 7) });
    let rig = Rig::new(&[Grant { known, ..grant("own@monday") }]);
    let own = resumed("own@monday", 1);
    rig.refuses(
        LINK,
        &Hello { identity: Identity::new(0, 8), ..own.clone() }.encode(),
        GrantViolation::Identity,
    );
    assert_eq!(rig.heard(&own, &welcome(1, 0)), own);
}

#[test]
fn force_lasts_until_the_export_has_had_the_volume() {
    let rig = Rig::new(&[Grant { force: true, ..grant("own") }]);
    let forced = Hello { force: true, ..hello("own") };
    let later = Welcome::Refused(Refused { refusal: Refusal::Unavailable, text: "later".into() });
    assert!(rig.heard(&forced, &later.encode()).force);
    assert!(rig.heard(&Hello { read_only: true, ..forced.clone() }, &welcome(1, 0)).force);
    assert!(rig.heard(&forced, &welcome(1, 0)).force);
    assert!(!rig.heard(&forced, &welcome(1, 0)).force);
}

#[test]
fn a_destination_takes_over_once_and_from_its_source_only() {
    let rig = Rig::new(&[Grant { migrate: true, ..grant("own") }]);
    let takes = |hello| Hello { features: FEATURE_WAITS | FEATURE_CHANGES, ..hello };
    assert_eq!(rig.heard(&takes(hello("own")), &welcome(3, FEATURE_WAITS)), takes(hello("own")));
    assert_eq!(rig.heard(&takes(resumed("own", 9)), &welcome(4, 0)), takes(resumed("own", 3)));
    assert_eq!(rig.heard(&takes(hello("own")), &welcome(4, 0)), resumed("own", 4));
}

#[test]
fn a_silent_gateway_holds_no_other_link_up_and_the_porter_keeps_nothing_open() {
    let rig = Rig::new(&[grant("own")]);
    let is_closed = |mut gateway: UnixStream| gateway.read(&mut [0]).expect("reads") == 0;
    let (given_up, mut slow, _) = rig.call(&hello("own"));
    slow.write_all(&welcome(1, 0)[..9]).expect("writes");
    let (_waits, silent, _) = rig.call(&hello("own"));
    let (asked, mut gateway, _) = rig.call(&hello("own"));
    gateway.write_all(&welcome(1, 0)).expect("writes");
    let link = answer(&asked).expect("an answer").fds.pop().expect("the link");
    UnixStream::from(link).write_all(b"x").expect("writes");
    assert_eq!(io::read_to_string(gateway).expect("reads to the end"), "x");
    drop(given_up);
    assert!(is_closed(slow));
    drop(rig.porter);
    assert!(is_closed(silent));
    assert_eq!(rig.shared.join().expect("ends"), Gone::Nebd);
}

#[test]
fn only_its_own_files_are_removed_and_renamed() {
    let rig = Rig::new(&[]);
    let path = |name| rig.dir.path().join(name);
    let remove = |name| rig.porter.have_done(REMOVE, path(name).as_os_str().as_bytes());
    for name in ["other", "gateway", "own/../other"] {
        rig.refuses(REMOVE, path(name).as_os_str().as_bytes(), GrantViolation::File);
    }
    rig.porter.publish_pid().expect("renames");
    for name in ["own", "pid"] {
        remove(name).expect("removes");
        assert!(!path(name).exists());
        std::fs::write(path(name), "of the next nebd").expect("writes");
        assert!(remove(name).is_err() && path(name).exists());
    }
    assert!(path("other").exists());
}
