//! Only one process of a host may write a volume, unless its clients know of other writers.

use super::*;
use crate::session::peer::Peer;
use spline_link::{FEATURE_FIRST_LINK, FEATURE_SHARED};

/// The properties of a hello, and whether it is accepted.
struct Try {
    mode: Mode,
    read_only: bool,
    features: u64,
    fits: bool,
}

/// Tries hellos of this process one after the other.
async fn all(bench: &Bench, tries: impl IntoIterator<Item = Try>) {
    for (instance, Try { mode, read_only, features, fits }) in (100..).zip(tries) {
        let hello = Hello { features, read_only, ..plain_hello("volume", instance, mode) };
        match Nebd::saying(bench.links.connect(), &hello).await.1 {
            Welcome::Accepted(_) => assert!(fits, "{hello:?}"),
            Welcome::Refused(refused) => {
                assert!(!fits && refused.refusal == Refusal::Held, "{hello:?} {refused:?}");
                let told = "already exported for writing by process 7: volume=volume; add \
                            --read-only to look at it";
                assert!(refused.text.contains(told), "{refused:?}");
            }
        }
    }
}

/// A link of another process.
async fn other(
    bench: &Bench,
    process: Option<i32>,
    writes: bool,
) -> (Membership, std::os::unix::net::UnixStream) {
    let (theirs, other_end) = std::os::unix::net::UnixStream::pair().expect("a pair");
    let socket = Arc::new(theirs.into());
    let access = Access { process: process.map(Peer::numbered), writes, shared: false };
    let caller = Caller { instance: InstanceId(1), access, socket: Some(&socket), ring: false };
    let name = "volume".parse().expect("a name");
    let joined =
        bench.links.registry.join(&name, OpenOptions::default(), caller).await.expect("joins");
    // A link keeps its socket open as long as it is a member.
    tokio::spawn(async move {
        let _socket = socket;
        std::future::pending::<()>().await;
    });
    (joined, other_end)
}

#[tokio::test]
async fn a_second_process_that_would_write_is_refused() {
    let bench = Bench::new(16, Duration::from_secs(60));
    let begins = |fits| Try { mode: Mode::Open, read_only: false, features: 0, fits };
    let (_first, other_end) = other(&bench, Some(7), true).await;
    all(
        &bench,
        [
            begins(false),
            Try { read_only: true, ..begins(true) },
            begins(false),
            Try { features: FEATURE_SHARED, ..begins(true) },
            // This link has a guest that already uses the disk.
            Try { mode: RESUME, ..begins(true) },
        ],
    )
    .await;
    // The process was killed. Its link remains until its requests have ended.
    drop(other_end);
    all(&bench, [begins(true), begins(true)]).await;
}

/// `kill -9` returns before the kernel has closed the files of the process.
#[tokio::test]
async fn who_is_started_right_after_a_kill_waits_for_its_end() {
    let bench = Bench::new(16, Duration::from_secs(60));
    let (_first, other_end) = other(&bench, Some(7), true).await;
    let mut next = std::pin::pin!(other(&bench, Some(8), true));
    assert!(futures_util::poll!(&mut next).is_pending());
    drop(other_end);
    next.await;
}

/// After a long outage, a nebd may reconnect a little later than a new one connects that was
/// started in the meantime.
#[tokio::test]
async fn who_had_the_volume_before_an_outage_comes_first() {
    let bench = Bench::new(16, Duration::from_secs(60));
    let registry = &bench.links.registry;
    registry.await_returning();
    let name = "volume".parse().expect("a name");
    let (socket, _other_end) = std::os::unix::net::UnixStream::pair().expect("a pair");
    let socket = Arc::new(socket.into());
    let caller = |process| {
        let access = Access { process: Some(Peer::numbered(process)), writes: true, shared: false };
        Caller { instance: InstanceId(process as u64), access, socket: Some(&socket), ring: false }
    };
    let mut newcomer = std::pin::pin!(registry.join(&name, OpenOptions::default(), caller(1)));
    assert!(futures_util::poll!(&mut newcomer).is_pending());
    let resumes = OpenOptions {
        resumes: Some(Epoch::new(7)),
        known: Some(gated_volume()),
        ..OpenOptions::default()
    };
    let _returned = registry.join(&name, resumes, caller(7)).await.expect("it has a guest");
    let refused = newcomer.await.err().map(|error| error.to_string());
    assert!(
        refused.as_ref().is_some_and(|why| why.contains("for writing by process 7")),
        "{refused:?}"
    );
}

/// A gateway that restarts while the metadata server does not answer gives a volume to the nebd
/// that had it, not to the first that asks.
#[tokio::test]
async fn who_had_the_volume_comes_first_however_long_it_can_not_be_had() {
    let bench = Bench::new(16, Duration::from_secs(60));
    let name = "volume".parse().expect("a name");
    let (socket, _other_end) = std::os::unix::net::UnixStream::pair().expect("a pair");
    let socket = Arc::new(socket.into());

    let join = |process, resumes: Option<Epoch>| {
        let access = Access { process: Some(Peer::numbered(process)), writes: true, shared: false };
        let instance = InstanceId(process as u64);
        let caller = Caller { instance, access, socket: Some(&socket), ring: false };
        let options = OpenOptions {
            resumes,
            known: resumes.map(|_| gated_volume()),
            ..OpenOptions::default()
        };
        bench.links.registry.join(&name, options, caller)
    };

    bench.engine.away.store(true, Ordering::Release);
    assert!(join(7, Some(Epoch::new(7))).await.is_err());

    bench.engine.away.store(false, Ordering::Release);
    let early = join(1, None).await.err();
    assert!(
        matches!(
            &early,
            Some(OpenError::Unavailable(why)) if why.contains("is waiting to reopen it")
        ),
        "{early:?}"
    );

    let _returned = join(7, Some(Epoch::new(7))).await.expect("it has a guest");
    assert!(matches!(join(1, None).await, Err(OpenError::Held(_))));
}

#[tokio::test]
async fn readers_and_members_within_the_gateway_are_in_nobodys_way() {
    for (process, writes) in [(Some(7), false), (None, true)] {
        let bench = Bench::new(16, Duration::from_secs(60));
        let _other = other(&bench, process, writes).await;
        all(&bench, [Try { mode: Mode::Open, read_only: false, features: 0, fits: true }]).await;
    }
}

#[tokio::test]
async fn a_restarted_nebd_waits_for_its_predecessor_and_yields_to_another_export() {
    let bench = Bench::new(16, Duration::from_secs(60));
    let _first = other(&bench, Some(7), true).await;
    for (export, wanted) in [(0, Refusal::Unavailable), (1, Refusal::Held)] {
        let plain = plain_hello("volume", 2, RESUME);
        let instance = plain.instance.of_export(export);
        let hello = Hello { features: FEATURE_FIRST_LINK, instance, ..plain };
        let welcome = Nebd::saying(bench.links.connect(), &hello).await.1;
        assert!(matches!(&welcome, Welcome::Refused(it) if it.refusal == wanted), "{welcome:?}");
    }
}

#[tokio::test]
async fn a_restarted_nebd_yields_to_a_shared_export_that_has_come_meanwhile() {
    let bench = Bench::new(16, Duration::from_secs(60));
    let dir = tempfile::tempdir().expect("temporary directory");
    bench.links.last_writers.move_to(dir.path().join("writers"));

    let steps = [
        (1, Mode::Open, 0, true),
        (1, RESUME, 0, true),
        (2, Mode::Open, FEATURE_SHARED, true),
        (3, Mode::Open, FEATURE_SHARED, true),
        (2, RESUME, FEATURE_SHARED, true),
        (1, RESUME, 0, false),
    ];
    for (instance, (export, mode, shared, fits)) in (100..).zip(steps) {
        let plain = plain_hello("volume", instance, mode);
        let instance = plain.instance.of_export(export);
        let hello = Hello { features: FEATURE_FIRST_LINK | shared, instance, ..plain };
        match Nebd::saying(bench.links.connect(), &hello).await.1 {
            Welcome::Accepted(_) => assert!(fits, "{hello:?}"),
            Welcome::Refused(it) => assert!(!fits && it.text.contains("another export"), "{it:?}"),
        }
    }
}
