//! Gathers proposals into rounds: those that arrive in one turn of the event loop.
//!
//! `group` sends every proposal through here, on its way to `direct_leader` or to openraft. The
//! small proposals of a round share one log record, one message to each peer, one commit and one
//! set of wake-ups. No proposal waits for others: rounds grow by themselves when the thread is
//! busy, and the log shares its syncs anyway. Must not know what a proposal means.
//!
//! `bounded`: a group's queue holds [`QUEUE`] proposals.

use futures_util::FutureExt as _;
use std::iter::Peekable;
use std::sync::Arc;

use tokio::sync::mpsc;

use crate::direct_leader::{DirectLeader, LeaderParts};
use crate::entry_bundle;
use crate::openraft_instance::Replica;
use crate::openraft_types::Proposal;
use crate::proposal_quota::{EntryCommand, EntryKind, Permit};

/// Proposals of one group that can wait for a round; further callers wait until there is room. A
/// copyset accepts as many requests.
const QUEUE: usize = 2048;

/// Starts the task that gathers proposals for `replica`. It ends when the returned sender is
/// dropped.
pub(crate) fn start(replica: Arc<dyn Replica>, parts: LeaderParts) -> mpsc::Sender<Proposal> {
    let (queue, proposals) = mpsc::channel(QUEUE);
    tokio::spawn(run(replica, parts, proposals).boxed());
    queue
}

async fn run(replica: Arc<dyn Replica>, parts: LeaderParts, mut queue: mpsc::Receiver<Proposal>) {
    let metrics = Arc::clone(&parts.metrics);
    let mut direct = DirectLeader::new(parts, Arc::clone(&replica));
    let mut round = Vec::new();
    while direct.serve_during(gather(&mut round, &mut queue)).await {
        metrics.round_proposals.observe(round.len() as f64);
        let mut proposals = round.drain(..).peekable();
        while let Some(first) = proposals.next() {
            let Some(left) = direct.propose(bundled(first, &mut proposals)).await else { continue };
            // The proposal enters openraft here. A replica that has stopped drops the proposer, and
            // the callers see that.
            let _ = replica.propose(left.command, Some(left.proposer), left.leader).await;
        }
    }
}

/// Returns `first`, bundled with the small proposals that directly follow it in `rest`.
fn bundled(first: Proposal, rest: &mut Peekable<impl Iterator<Item = Proposal>>) -> Proposal {
    let is_small = |proposal: &Proposal| {
        proposal.leader.is_none() && proposal.command.bytes() <= entry_bundle::COMMAND_BYTES_MAX
    };
    if !is_small(&first) || !rest.peek().is_some_and(is_small) {
        return first;
    }
    let Proposal { command: EntryCommand { command, mut permit, .. }, mut proposer, .. } = first;
    let mut bytes = command.bytes();
    let mut commands = vec![command];
    while bytes < entry_bundle::BYTES
        && commands.len() < entry_bundle::COMMANDS_MAX
        && let Some(next) = rest.next_if(is_small)
    {
        bytes += next.command.bytes();
        Permit::join(&mut permit, next.command.permit);
        commands.push(next.command.command);
        proposer.join(next.proposer);
    }
    Proposal {
        command: EntryCommand {
            command: entry_bundle::tie(&commands),
            permit,
            kind: EntryKind::Bundle,
        },
        proposer,
        leader: None,
    }
}

/// Gathers the next round into `round`. Returns false if all senders are gone.
async fn gather(round: &mut Vec<Proposal>, queue: &mut mpsc::Receiver<Proposal>) -> bool {
    if queue.recv_many(round, QUEUE).await == 0 {
        return false;
    }

    // The proposals that arrived in the same read of a connection come from tasks that are ready to
    // run by now.
    spline_wire::yield_to_ready().await;
    let room = QUEUE - round.len();
    round.extend(std::iter::from_fn(|| queue.try_recv().ok()).take(room));
    true
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;
    use crate::openraft_types::proposer;
    use crate::vocabulary::LogCommand;

    fn proposal(bytes: usize) -> Proposal {
        let command = LogCommand::new(Bytes::new(), Bytes::from(vec![0; bytes]));
        Proposal { command: EntryCommand::from(command), proposer: proposer().0, leader: None }
    }

    #[test]
    fn a_round_has_what_arrives_in_one_turn_and_waits_for_no_more() {
        let (sender, mut queue) = mpsc::channel(QUEUE);
        let send = || sender.try_send(proposal(4096)).expect("there is room");
        let mut round = Vec::new();
        {
            let mut gathering = std::pin::pin!(gather(&mut round, &mut queue));
            send();
            assert_eq!(gathering.as_mut().now_or_never(), None, "other tasks run first");
            send();
            assert_eq!(gathering.now_or_never(), Some(true));
        }
        assert_eq!(round.len(), 2);

        drop(sender);
        assert_eq!(gather(&mut round, &mut queue).now_or_never(), Some(false));
    }

    #[test]
    fn small_proposals_in_a_row_become_bundles() {
        let sizes = [
            4096,
            512,
            1 << 20,
            4096,
            32 << 10,
            16 << 10,
            16 << 10,
            16 << 10,
            16 << 10,
            16 << 10,
            1,
        ];
        let mut round = sizes.map(proposal).into_iter().peekable();
        let mut entries = Vec::new();
        while let Some(first) = round.next() {
            let Proposal { command, proposer, .. } = bundled(first, &mut round);
            let commands = if command.kind == EntryKind::Bundle {
                entry_bundle::untie(&command.command).expect("a bundle")
            } else {
                vec![command.command]
            };
            assert_eq!(proposer.waiting(), commands.len());
            entries.push(commands.iter().map(|command| command.payload.len()).collect::<Vec<_>>());
        }
        let expected: [&[usize]; 6] =
            [&[4096, 512], &[1 << 20], &[4096], &[32 << 10], &[16 << 10; 4], &[16 << 10, 1]];
        assert_eq!(entries, expected);

        let mut round = (0..entry_bundle::COMMANDS_MAX + 1).map(|_| proposal(1)).peekable();
        let first = round.next().expect("there is one");
        assert_eq!(bundled(first, &mut round).proposer.waiting(), entry_bundle::COMMANDS_MAX);
    }
}
