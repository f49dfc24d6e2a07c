//! Heartbeats: one message per peer for all groups that are led here. The peer answers without waking a group.
//!
//! `pulse` calls [`send`], `host` calls [`receive`]. openraft's own heartbeats cost a message, an answer and
//! several wake-ups per group and peer, so a hundred idle groups would keep a core busy. A group still uses
//! them if its follower refuses a heartbeat of this kind: the follower has just started, lags behind, votes,
//! campaigns, or knows another leader.
//!
//! An accepted heartbeat is a promise on which leases rely; see `crate::promise`.

use std::collections::HashSet;
use std::sync::Arc;
use std::time::Duration;

use super::peers::Peer;
use crate::clock::Moment;
use crate::codec::message::{BEATS_MAX, Beat, Reply, Request, To};
use crate::command::GroupId;
use crate::member::Member;
use crate::promise::Lease;
use crate::pulse::poke;
use crate::types::LeaderId;

/// A follower that refuses a heartbeat but accepted something this recently needs none from openraft. It only
/// lags a little behind a stream of entries.
const HEARD_LATELY: Duration = Duration::from_millis(200);

/// A group that this node leads, and the heartbeat for one of its followers.
#[derive(Clone)]
pub(crate) struct Led {
    pub(crate) member: Arc<Member>,
    pub(crate) beat: Beat,
}

/// Tells `peer` that this node leads all of `led`, and notes what it accepts. Waits at most `limit` for an
/// answer.
pub(crate) async fn send(peer: Arc<Peer>, led: Vec<Led>, limit: Duration) {
    // If the peer can not be reached now, the next heartbeat tries again.
    let Ok(link) = peer.link().await else { return };
    for led in led.chunks(BEATS_MAX) {
        let beats = led.iter().map(|led| led.beat).collect();
        let begun = Moment::now();
        let lately = begun.before(HEARD_LATELY);
        let reply = link.call(To::default(), Request::Beats(beats, Lease::Half), limit).await;
        let refused: HashSet<u32> = match reply {
            Ok(Reply::Heard { refused }) => refused.into_iter().collect(),
            // The peer does not know heartbeats of this kind.
            Ok(_) => (0..led.len() as u32).collect(),
            Err(_) => return,
        };
        for (position, Led { member, beat }) in (0..).zip(led) {
            let leader = leader_of(beat);
            if !refused.contains(&position) {
                member.acks.note(beat.to.node, leader, begun);
            } else if !member.acks.is_fresh(beat.to.node, leader, lately) {
                member.metrics.beats_refused.inc();
                poke(member, member.replica.heartbeat());
            }
        }
    }
}

/// Sends an empty message that `peer` must answer. A peer that is silent for `limit` counts as lost.
pub(crate) async fn greet(peer: Arc<Peer>, limit: Duration) {
    if let Ok(link) = peer.link().await {
        // The answer has no content, because no heartbeats were sent.
        if link.call(To::default(), Request::Beats(Vec::new(), Lease::Half), limit).await.is_err() {
            peer.note_silence(&link);
        }
    }
}

fn leader_of(beat: &Beat) -> LeaderId {
    LeaderId { term: beat.term, node_id: beat.leader.0 }
}

/// Answers heartbeats that leaders send to the groups that `find` returns.
pub(crate) fn receive(find: impl Fn(GroupId) -> Option<Arc<Member>>, beats: &[Beat], lease: Lease) -> Reply {
    let is_heard = |beat: &Beat| {
        let member = find(beat.to.group).filter(|member| member.node == beat.to.node);
        member.is_some_and(|member| member.hears(leader_of(beat), lease, beat.committed))
    };
    let refused = (0..).zip(beats).filter(|(_, beat)| !is_heard(beat)).map(|(position, _)| position);
    Reply::Heard { refused: refused.collect() }
}
