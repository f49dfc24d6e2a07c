//! Data through TLS.

use super::*;
use std::io::IoSlice;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn more_than_the_sockets_hold_passes_both_ways_at_once() {
    let (_, client, mut server) = cluster().await;
    let data = std::sync::Arc::new((0..=250).collect::<Vec<u8>>().repeat(50_000));
    let ends = <[Stream; 2]>::from(client.call(&mut server).await).map(|end| {
        let ((read, mut write), data) = (end.into_split(), data.clone());
        tokio::spawn(async move {
            let mut parts: Vec<_> = data.chunks(4133).map(IoSlice::new).collect();
            let mut rest = &mut parts[..];
            while !rest.is_empty() {
                let bytes = write.write_vectored(rest).await.unwrap();
                IoSlice::advance_slices(&mut rest, bytes);
            }
            write.flush().await.unwrap();
        });
        read
    });
    let [mut one, mut other] = ends;
    for end in [&mut one, &mut other] {
        let mut heard = vec![0; data.len()];
        soon(end.read_exact(&mut heard)).await.unwrap();
        assert!(heard == *data);
    }
    drop(one);
    assert_eq!(soon(other.read(&mut [0])).await.unwrap(), 0, "a killed peer is an ordinary end");
}

#[tokio::test]
async fn parts_share_full_records_and_a_changed_record_is_an_error() {
    /// Header, type and tag of a record.
    const OVERHEAD: usize = 22;
    let ((_, client, mut server), (relay, address)) = (cluster().await, listener().await);
    let mut behind = TcpStream::connect(server.address).await.unwrap();
    let calling = tokio::spawn(async move { client.trust.connect(address, Role::Mds).await });
    let mut before = relay.accept().await.unwrap().0;
    let (mut accepted, _) = tokio::select! {
        accepted = soon(server.acceptor.accept()) => accepted,
        _ = tokio::io::copy_bidirectional(&mut before, &mut behind) => {
            panic!("the connection has ended")
        }
    };
    let mut made = calling.await.unwrap().unwrap();
    assert_eq!(made.write_vectored(&[IoSlice::new(&[b'Q'; 512]); 64]).await.unwrap(), 32 << 10);
    made.flush().await.unwrap();
    drop(made);
    let (mut sent, mut heard) = (Vec::new(), Vec::new());
    soon(before.read_to_end(&mut sent)).await.unwrap();
    assert_eq!(sent.len(), (32 << 10) + 2 * OVERHEAD);
    assert!(!sent.windows(16).any(|bytes| bytes == [b'Q'; 16]));

    sent[20_000] ^= 1;
    behind.write_all(&sent).await.unwrap();
    says(soon(accepted.read_to_end(&mut heard)).await, "decrypt");
    assert!(heard == [b'Q'; 16 << 10]);
}
