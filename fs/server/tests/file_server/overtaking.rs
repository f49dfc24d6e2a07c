//! A request that waits for a silent mount holds back only those that depend on it.

use crate::rig::*;
use spline_files::*;
use spline_fileserver::Rights;

const SIZE: u64 = 1 << 30;
/// Ids of queries, above the numbers of all changes.
const DEPENDENT: u64 = 100;
const INDEPENDENT: u64 = 101;

async fn next_ids(mount: &mut Peer, count: usize) -> Vec<u64> {
    let mut ids = Vec::new();
    while ids.len() < count {
        let Some(ToMount::Answer(answer)) = mount.next().await else { panic!("no answer") };
        ids.push(answer.id);
    }
    ids
}

#[tokio::test]
async fn answers_overtake_a_write_that_waits_for_the_lease_of_a_silent_mount() {
    let server = Server::format(SIZE).await;
    let (mut mount, mut silent) = (server.mount(1).await, server.mount(2).await);
    let (cached, other) = (mount.create("cached").await, mount.create("other").await);
    silent.query(Query::Attributes(cached)).await.unwrap();

    let held = mount.begin(append(cached, "x")).number.0;
    mount.send(&ToServer::Query { id: DEPENDENT, query: Query::Attributes(cached) });
    mount.send(&ToServer::Query { id: INDEPENDENT, query: Query::Attributes(other) });
    let written = mount.begin(append(other, "x")).number.0;
    let unlocked = mount.begin(Change::DropLocks { ino: other, owners: Vec::new() }).number.0;
    assert_eq!(next_ids(&mut mount, 2).await, [INDEPENDENT, written]);

    // It confirms the invalidation meanwhile.
    silent.query(Query::Sync).await.unwrap();
    assert_eq!(next_ids(&mut mount, 3).await, [held, DEPENDENT, unlocked]);
}

#[tokio::test]
async fn a_replay_keeps_the_stored_answer_that_it_has_overtaken() {
    let server = Server::format(SIZE).await;
    let (mut mount, mut silent) = (server.mount(1).await, server.mount(2).await);
    let (ino, other) = (mount.create("cached").await, mount.create("other").await);
    silent.query(Query::Attributes(ino)).await.unwrap();

    let held = mount.begin(Change::SetAttributes { ino, changes: AttributeChanges::default() });
    mount.query(Query::Sync).await.unwrap();
    server.volume.is_frozen.send_replace(true);
    let answered = mount.begin(append(other, "x"));
    assert_eq!(next_ids(&mut mount, 1).await, [answered.number.0]);

    let next = server.successor();
    let (mut mount, _) = next.greet(returning(1, answered.number)).await;
    mount.send(&ToServer::Replay(answered));
    mount.send(&ToServer::Change(held));
    mount.send(&ToServer::Replayed);
    assert_eq!(mount.answer().await, Ok(Value::Inode(ino)));
}

#[tokio::test]
async fn a_query_overtakes_a_write_that_waits_for_the_orphans_of_its_quota() {
    let server = Server::format(SIZE).await;
    let (mut mount, mut operator) = (server.mount(1).await, server.connect(Rights::Mds).await);
    let directory = mount.make(create_in(Ino::ROOT, "q", FileType::Directory)).await;
    operator.limit("/q", 1).await.unwrap();
    let ino = mount.make(create_in(directory, "f", FileType::Regular)).await;
    mount.make(create_in(directory, "gone", FileType::Regular)).await;

    let _silent = server.mount(2).await;
    mount.change(Change::Unlink(Link { directory, ..link("gone") })).await.unwrap();
    let blocked = mount.begin(append(ino, "x")).number.0;
    let listing = |directory| Query::List { directory, after: 0, count: 9 };
    mount.send(&ToServer::Query { id: DEPENDENT, query: listing(directory) });
    mount.send(&ToServer::Query { id: INDEPENDENT, query: listing(Ino::ROOT) });
    assert_eq!(next_ids(&mut mount, 3).await, [INDEPENDENT, blocked, DEPENDENT]);
}
