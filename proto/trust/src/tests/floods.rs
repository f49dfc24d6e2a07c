//! The limits for connections that have not proved who they are.

use super::*;
use std::time::Instant;

#[tokio::test]
async fn the_ninth_connection_is_closed_at_once_and_slow_ones_in_time() {
    let (_, client, mut server) = cluster().await;
    let mut silent: Vec<_> = (0..5).map(|_| server.called_from(far(1), b"")).collect();
    silent.push(server.called_from(far(1), &[22, 3]));
    let mut dripping = server.called_from(far(1), &[22, 3, 1, 60, 0]);
    let _plain = server.called_from(far(1), b"P");
    assert_eq!(server.trust.refused(Refusal::Crowded), 0);
    silent.push(server.called_from(far(1), b""));
    assert_eq!(server.trust.refused(Refusal::Crowded), 1);

    let (mut nobody, _) = soon(server.acceptor.accept()).await;
    let (mut made, mut accepted) = client.call(&mut server).await;
    let mut drops = tokio::time::interval(Duration::from_millis(50));
    soon(async {
        while dripping.write_u8(0).await.is_ok() {
            drops.tick().await;
        }
    })
    .await;
    for caller in &mut silent {
        hear(caller).await.unwrap_err();
    }
    says(soon(nobody.read_to_end(&mut Vec::new())).await, "in time");
    server.counts(Refusal::Slow, 7).await;
    talk(&mut made, &mut accepted).await;
    let _next: Vec<_> = (0..8).map(|_| server.called_from(far(1), b"")).collect();
    assert_eq!(server.trust.refused(Refusal::Crowded), 1, "the places are free again");
}

#[tokio::test]
async fn strangers_displace_the_oldest_stranger_and_no_disk_of_a_known_host() {
    let (authority, _, mut server) = cluster().await;
    server.trust.apply(Policy { known: [far(999)].into(), ..closed(1, &[&authority]) }).unwrap();
    let mut disks: Vec<_> = (0..40).map(|_| server.called_from(far(999), b"")).collect();
    let mut strangers: Vec<_> =
        (0..257).map(|number| server.called_from(far(number), b"")).collect();
    server.counts(Refusal::Crowded, 1).await;
    hear(&mut strangers[0]).await.unwrap_err();
    for disk in &mut disks {
        send(disk, b'P').await;
        assert_eq!(soon(server.acceptor.accept()).await.1.address.ip(), far(999));
    }
}

#[tokio::test]
async fn only_the_handshakes_of_strangers_are_rationed() {
    let mut server = Node::new().await;
    server.trust.apply(Policy { known: [far(999)].into(), ..closed(1, &[]) }).unwrap();
    let trust = server.trust.clone();
    let mut calls = 0;
    let mut burst = async |from: fn(u16) -> IpAddr| {
        (0..20).for_each(|number| drop(server.called_from(from(number), &[22])));
        calls += 20;
        server
            .refusing(until(|| {
                Refusal::ALL.iter().map(|one| trust.refused(*one)).sum::<u64>() == calls
            }))
            .await;
    };
    soon(async {
        while trust.refused(Refusal::Rate) == 0 {
            burst(far).await;
        }
    })
    .await;
    let served = trust.refused(Refusal::NotJoined);
    assert!(served >= 200);
    burst(|_| far(999)).await;
    assert_eq!(trust.refused(Refusal::NotJoined), served + 20);
}

#[tokio::test]
async fn own_processes_are_named_while_many_connect() {
    let (_, _, mut server) = cluster().await;
    for _ in 0..4 {
        std::thread::spawn(move || {
            for _ in 0..500 {
                let mut caller = std::net::TcpStream::connect(server.address).unwrap();
                io::Write::write_all(&mut caller, b"P").unwrap();
                let _ = io::Read::read(&mut caller, &mut [0]);
            }
        });
    }
    for _ in 0..2000 {
        assert_eq!(
            soon(server.acceptor.accept()).await.1.kind,
            PeerKind::Local(socket_owner::own_user())
        );
    }
}

#[test]
fn a_rate_saves_up_one_second_at_most() {
    let (mut rate, start) = (RateLimit::per_second(10), Instant::now());
    let admitted = [0, 99, 300, 60_000].map(|millis| {
        (0..50).filter(|_| rate.admit(start + Duration::from_millis(millis))).count()
    });
    assert_eq!(admitted, [10, 0, 3, 10]);
}

#[test]
fn only_the_latest_peers_are_remembered() {
    let (mut recent, start) = (crate::recent_set::RecentSet::default(), Instant::now());
    (0..1100).for_each(|number| recent.note(number, start + Duration::from_millis(number)));
    let listed = recent.list(start + Duration::from_secs(2));
    assert_eq!((listed.len(), listed[0].0), (1024, 76));
    assert_eq!(recent.list(start + Duration::from_secs(602)), []);
}
