//! Transfers the leaderships of a host whose disk stalls, or which its peers reach badly.
//!
//! One task, started by `host`. It never waits for the disk or for a group: openraft saves a vote
//! before it steps down, so on a disk that hangs it remains leader. [`Member::is_withdrawn`]
//! therefore says outside of openraft that a replica serves nothing.

use futures_util::FutureExt;
use std::collections::HashMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

use futures_util::future::join_all;
use openraft::ServerState;
use openraft::async_runtime::watch::WatchReceiver;

use crate::heartbeats;
use crate::host_health::{PeerHealth, Suspicion, Symptom, judge};
use crate::host_state::HostState;
use crate::hosted_replica::{CAUGHT_UP_ENTRIES, Member};
use crate::ticker::{rank, voter_hosts};
use crate::vocabulary::{HostId, NodeId};
use spline_process::clock::Moment;

/// How often the host looks at itself. Nothing is sent unless it suspects something.
const LOOK_EVERY: Duration = Duration::from_millis(100);
/// Longest wait for the peers' word on a suspicion, unless `stall_after` was raised.
const ASK_LIMIT: Duration = Duration::from_millis(150);

/// Runs until the host is dropped.
pub(crate) async fn run(host: Weak<HostState>) {
    loop {
        let asleep = Moment::now();
        tokio::time::sleep(LOOK_EVERY).await;
        let Some(host) = host.upgrade() else { return };
        if asleep.elapsed() > LOOK_EVERY + host.health.thresholds().stall_after / 2 {
            host.health.note_pause();
            // Requests end soon after a pause, but a series would go on and count it.
            host.wal.queue().end_series();
        }

        let own = suspicion(&host);
        let is_suspect =
            own.stall.is_some() || (own.should_be_reached && host.peers.is_unreached(host.id));
        let peers = if is_suspect { ask_peers(&host).await } else { HashMap::new() };
        act(&host, &peers);
    }
}

fn suspicion(host: &HostState) -> Suspicion {
    let thresholds = host.health.thresholds();
    let speed = host.wal.queue().speed(thresholds.stall_after);
    Suspicion {
        host: host.id,
        stall: Some(speed.overdue).filter(|time| thresholds.is_slow(*time, speed.usual)),
        should_be_reached: host.health.should_be_reached(Moment::now()),
    }
}

/// Asks anew, because what the peers said a moment ago may be from before a stall that they share.
async fn ask_peers(host: &HostState) -> HashMap<HostId, PeerHealth> {
    // A link whose round trip is a quarter of `stall_after` is healthy, so its answer must fit.
    let limit = ASK_LIMIT.max(host.health.thresholds().stall_after / 8 * 3);
    let ask = |id| async move { Some((id, heartbeats::ask(&host.peers.peer(id), limit).await?)) };
    join_all(voter_hosts(host, &host.members()).into_iter().map(ask))
        .await
        .into_iter()
        .flatten()
        .collect()
}

/// Notes the symptom that the peers confirm, and transfers the leadership of each group in which
/// they do.
fn act(host: &HostState, peers: &HashMap<HostId, PeerHealth>) {
    // Taken again: after a pause of this process, requests only seemed to be overdue.
    let own = suspicion(host);
    let members = if peers.is_empty() { Vec::new() } else { host.members() };
    let verdicts = Vec::from_iter(
        members.iter().filter_map(|member| Some((member, verdict(host, member, own, peers)?))),
    );

    let before = host.health.symptom();
    let lasting = before.filter(|symptom| *symptom == Symptom::Disk && own.stall.is_some());
    let symptom = host
        .health
        .note(lasting.or(verdicts.first().map(|(_, (symptom, _))| *symptom)), Moment::now());
    let transferred =
        verdicts.iter().filter(|(member, (_, better))| try_transfer(member, better, peers)).count();
    host.metrics.leader_transfers.inc_by(transferred as u64);
    host.metrics.sick.set(symptom.is_some().into());

    if symptom == Some(Symptom::Disk) && (symptom != before || transferred > 0) {
        host.health.withdrawn.notify_waiters();
    }
    match symptom {
        _ if symptom == before => {}
        Some(Symptom::Disk) => {
            tracing::warn!(
                handed_over = transferred,
                service_time = ?own.stall.unwrap_or_default(),
                "the disk stalls while those of the peers do not, so others lead; check the disk \
                 and the kernel's log"
            )
        }
        Some(Symptom::Network) => tracing::warn!(
            handed_over = transferred,
            "the peers reach this server badly, so others lead; check its network for lost \
             packets and delays, the MTU and the firewall"
        ),
        None => tracing::info!("disk and network keep up with those of the peers again"),
    }
}

fn verdict(
    host: &HostState,
    member: &Member,
    own: Suspicion,
    peers: &HashMap<HostId, PeerHealth>,
) -> Option<(Symptom, Vec<NodeId>)> {
    let raft = member.raft.borrow_watched();
    let voters = raft.membership_config.voter_ids().map(NodeId);
    let others = Vec::from_iter(voters.filter_map(|node| Some((node, peers.get(&node.host())?))));
    judge(
        own,
        &others,
        raft.membership_config.membership().get_joint_config(),
        &host.health.thresholds(),
    )
}

/// Asks one of the `better` voters to lead, if this replica leads and one has caught up.
/// Returns whether it did.
fn try_transfer(
    member: &Arc<Member>,
    better: &[NodeId],
    peers: &HashMap<HostId, PeerHealth>,
) -> bool {
    let raft = member.raft.borrow_watched().clone();
    if raft.state != ServerState::Leader || member.is_transferring_leadership(raft.current_term) {
        return false;
    }
    let has_caught_up = |node: &&NodeId| {
        let (has, last) = (member.acks.matched(&raft, **node), member.log.last());
        has.is_some_and(|has| Some(has.index + CAUGHT_UP_ENTRIES) >= last.map(|id| id.index))
    };
    let order = |node: &&NodeId| (peers[&node.host()].is_demoted, rank(member.id, **node, better));
    let Some(target) = better.iter().filter(has_caught_up).min_by_key(order).copied() else {
        return false;
    };

    // First, because the followers may vote as soon as they hear of it.
    member.acks.begin_leader_transfer(raft.current_term);
    let member = member.clone();
    // If it fails, an election decides: this replica sends no more heartbeats.
    tokio::spawn(async move { drop(member.replica.transfer(target.0).await) }.boxed());
    true
}
