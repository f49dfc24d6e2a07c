//! A peer that sends requests but does not read the answers.

use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use prometheus_client::registry::Registry;
use spline_wire::{Frame, FrameReceiver, FrameSender, Kind};
use tokio::io::DuplexStream;

use super::*;
use crate::host::{RaftConfig, RaftHost};
use crate::ticker::tests::Nothing;
use crate::vocabulary::{GroupId, HostId, NodeId};

const PATIENCE: Duration = Duration::from_secs(60);

async fn half(stream: DuplexStream) -> (FrameSender, FrameReceiver) {
    let (read, write) = tokio::io::split(stream);
    spline_wire::split(read, write).await.expect("one version")
}

/// A connection: where replies are sent, and where the peer would read them.
pub(crate) async fn connection() -> (FrameSender, FrameReceiver) {
    let (ours, theirs) = tokio::io::duplex(4096);
    let ((replies, _), (_, peer)) = tokio::join!(half(ours), half(theirs));
    (replies, peer)
}

async fn until_answered(peer: &mut FrameReceiver, number: u64) {
    let wait =
        async { while peer.next().await.expect("frames").expect("is open").request != number {} };
    tokio::time::timeout(PATIENCE, wait).await.expect("is answered");
}

#[tokio::test]
async fn a_request_keeps_its_place_until_its_reply_is_queued() {
    let dir = tempfile::tempdir().expect("temporary directory");
    let config = RaftConfig::new(dir.path().to_owned(), HostId(1));
    let host = RaftHost::open(config, &mut Registry::default()).await.expect("opens");
    let group = host.start_group(GroupId(1), NodeId(1), Box::new(Nothing)).await.expect("starts");
    let (member, request_quota) =
        (group.member.clone(), RequestQuota::new(1 << 20, host.0.wal.clone()));
    let unanswered = || member.unanswered.load(Ordering::Relaxed);
    let ask = |number, replies: &FrameSender| {
        let request = Request::SnapshotFinish { session: 1 };
        dispatch(member.clone(), request, number, replies.clone(), &request_quota);
    };

    let (full, mut slow) = connection().await;
    // Fills the writer and the queue behind it, until there is no room for the smallest reply.
    for bytes in [1 << 20, 1 << 10, 0] {
        let payload = vec![Bytes::from(vec![0; bytes])];
        let filler = Frame { kind: Kind::RaftReply, request: 0, meta: Bytes::new(), payload };
        let mut refused = 0;
        while refused < 100 {
            refused = if full.try_send(filler.clone()).is_ok() { 0 } else { refused + 1 };
            tokio::task::yield_now().await;
        }
    }
    ask(7, &full);
    let (roomy, mut quick) = connection().await;
    ask(8, &roomy);
    until_answered(&mut quick, 8).await;
    assert_eq!(unanswered(), 1, "its reply waits for the peer");
    until_answered(&mut slow, 7).await;
    let gone = async {
        while unanswered() > 0 {
            tokio::task::yield_now().await;
        }
    };
    tokio::time::timeout(PATIENCE, gone).await.expect("its place is free");
    host.shutdown().await;
}
