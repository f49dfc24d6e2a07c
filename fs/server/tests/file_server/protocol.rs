//! Early answers, replays, the grace period, and mounts that break the rules.

use crate::rig::*;
use spline_files::limits::MOUNT_REQUESTS_MAX;
use spline_files::{ChangeNumber, Errno, Ino, Query, ToMount, ToServer, Value};

const SIZE: u64 = 1 << 30;

#[tokio::test]
async fn an_early_answer_is_replayed_with_its_result_before_others_are_served() {
    let server = Server::format(SIZE).await;
    let mut first = server.mount(1).await;
    server.volume.is_frozen.send_replace(true);
    let request = first.begin(create("a"));
    let made = first.answer().await;

    let next = server.successor();
    let mut rival = next.mount(2).await;
    rival.begin(create("a"));
    let (first, verdict) = next.greet(returning(1, request.number)).await;
    assert_eq!(verdict, ToMount::Welcome { origin: ORIGIN, durable: ChangeNumber(0) });
    first.send(&ToServer::Replay(request));
    first.send(&ToServer::Replayed);

    assert_eq!(rival.answer().await, Err(Errno::Exists));
    assert_eq!(rival.query(Query::Lookup(link("a"))).await, made);
}

#[tokio::test]
async fn what_another_mount_has_seen_is_durable() {
    let server = Server::format(SIZE).await;
    let (mut writer, mut reader) = (server.mount(1).await, server.mount(2).await);
    let ino = writer.create("a").await;
    writer.change(append(ino, "data")).await.unwrap();
    assert_eq!(reader.query(read(ino)).await, Ok(Value::Bytes("data".into())));

    let clone = Server::open(server.volume.copy(), CLONE);
    assert_eq!(clone.mount(3).await.query(read(ino)).await, Ok(Value::Bytes("data".into())));
    assert_eq!(clone.greet(returning(1, ChangeNumber(0))).await.1, ToMount::Stale);
}

#[tokio::test]
async fn a_change_that_comes_again_takes_effect_once() {
    let server = Server::format(SIZE).await;
    let mut mount = server.mount(1).await;
    let ino = mount.create("a").await;
    let request = mount.begin(append(ino, "once"));
    mount.answer().await.unwrap();
    mount.query(Query::Sync).await.unwrap();

    let next = server.successor();
    let mut mount = next.mount(1).await;
    assert_eq!(mount.query(read(ino)).await, Ok(Value::Bytes("once".into())));
    mount.send(&ToServer::Change(request));
    assert_eq!(mount.answer().await, Ok(Value::Done));
    assert_eq!(mount.query(read(ino)).await, Ok(Value::Bytes("once".into())));
}

#[tokio::test]
async fn who_has_missed_a_grace_period_may_not_replay_in_the_next() {
    let server = Server::format(SIZE).await;
    let (mut late, _idle) = (server.mount(1).await, server.mount(2).await);
    server.volume.is_frozen.send_replace(true);
    late.create("a").await;

    let second = server.successor();
    second.mount(3).await.create("a").await;
    let third = second.successor();
    assert_eq!(third.greet(returning(1, ChangeNumber(1))).await.1, ToMount::Evicted);
    let (_, verdict) = third.greet(returning(2, ChangeNumber(0))).await;
    assert!(matches!(verdict, ToMount::Welcome { .. }), "it has lost nothing: {verdict:?}");
}

#[tokio::test]
async fn a_mount_that_breaks_the_protocol_loses_only_its_connection() {
    let server = Server::format(SIZE).await;
    let (mut good, mut replayer) = (server.mount(1).await, server.mount(2).await);
    let mut flooder = server.mount(3).await;
    let request = good.begin(create("a"));
    let made = good.answer().await;

    replayer.send(&ToServer::Replay(request));
    assert_eq!(replayer.next().await, None);

    let hold = server.file_system.hold().await;
    for id in 0..=MOUNT_REQUESTS_MAX as u64 {
        flooder.send(&ToServer::Query { id, query: Query::Usage(Ino::ROOT) });
    }
    assert_eq!(flooder.next().await, None);
    drop(hold);
    assert_eq!(good.query(Query::Lookup(link("a"))).await, made);
}

mod soak {
    use super::*;
    use spline_files::{Hello, MountId};
    use std::time::Duration;

    #[tokio::test]
    async fn a_dead_mount_is_evicted_when_its_host_has_mounted_there_again() {
        let server = Server::format(SIZE).await;
        let mount = async |id, path: &str| {
            let hello = Hello { host: "web1".into(), path: path.into(), ..hello(id) };
            let (peer, _) = server.greet(hello).await;
            peer.send(&ToServer::Replayed);
            peer
        };
        let mut operator = server.connect(spline_fileserver::Rights::Mds).await;
        let mut mounts = async || {
            operator.send(&ToServer::Info);
            let Some(ToMount::Info(info)) = operator.next().await else { panic!("no info") };
            info.mounts
        };
        let pause = || tokio::time::sleep(Duration::from_millis(200));

        drop((mount(1, "/mnt/other").await, mount(2, "/mnt/shared").await));
        while mounts().await.iter().any(|it| it.silent_seconds < 2) {
            pause().await;
        }
        let mut again = mount(3, "/mnt/shared").await;
        while mounts().await.len() == 3 {
            again.query(Query::Lookup(link("a"))).await.unwrap_err();
            pause().await;
        }
        let left = Vec::from_iter(mounts().await.iter().map(|it| it.id));
        assert_eq!(left, [MountId(1), MountId(3)]);
    }
}
