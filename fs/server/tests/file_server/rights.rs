//! What a read-only mount, and a host with the role `mount`, can not do in a file system.

use crate::rig::*;
use spline_files::*;
use spline_fileserver::Rights;

const SIZE: u64 = 1 << 30;

fn confined() -> Rights {
    Rights::Mount("te".parse().unwrap())
}

#[tokio::test]
async fn the_server_refuses_the_changes_of_a_read_only_mount() {
    let server = Server::format(SIZE).await;
    let ino = server.mount(1).await.create("a").await;
    let (mut reader, _) = server.greet(Hello { is_read_only: true, ..hello(2) }).await;
    reader.send(&ToServer::Replayed);

    for change in [create("b"), append(ino, "data"), Change::Unlink(link("a"))] {
        assert_eq!(reader.change(change).await, Err(Errno::ReadOnly));
    }
    assert_eq!(reader.query(read(ino)).await, Ok(Value::Bytes("".into())));
}

#[tokio::test]
async fn a_confined_host_gets_no_address_and_maps_nothing() {
    let server = crate::lending::start().await;
    let (mut mount, _) = server.greet_as(confined(), hello(1)).await;
    mount.send(&ToServer::Replayed);
    let ino = mount.create("a").await;
    for _ in 0..2 {
        mount.change(append(ino, vec![1; 1 << 20])).await.unwrap();
    }
    mount.query(Query::Sync).await.unwrap();

    let read = mount.query(Query::ReadOrLocate { ino, offset: 0, length: 2 }).await;
    assert_eq!(read, Ok(Value::Bytes(vec![1; 2].into())));
    mount.send(&ToServer::Reserve);
    assert_eq!(mount.next().await, Some(ToMount::Granted(None)));

    let span = Span { address: 64 << 20, length: 4096 };
    let map = Map { ino, offset: 0, clears_setuid: false, span, receipts: Vec::new() };
    assert_eq!(mount.change(Change::Map(map)).await, Err(Errno::Invalid));
}

#[tokio::test]
async fn a_confined_host_is_no_operator() {
    let server = Server::format(SIZE).await;
    let mut victim = server.mount(1).await;
    let change = QuotaChange { bytes_max: Some(1), files_max: None };

    for request in [
        ToServer::Evict { host: String::new() },
        ToServer::SetQuota { path: DirectoryPath::default(), change },
    ] {
        let mut peer = server.connect(confined()).await;
        peer.send(&request);
        let answer = peer.next().await;
        assert!(matches!(answer, None | Some(ToMount::Refused { .. })), "{answer:?}");
    }
    victim.create("a").await;
}
