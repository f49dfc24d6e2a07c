//! Gathers proposals into rounds: those that arrive while one round is under way form the next one.
//!
//! `group` sends every proposal through here, on its way to `openraft_instance`. A caller that
//! writes one command at a time never waits here. A caller with many commands in flight saves work,
//! because a whole round shares one log record, one message to each peer, one commit and one set of
//! wake-ups per group, and one sync per host. For that reason all groups of a host start their
//! rounds together. Must not know what a proposal means.
//!
//! `bounded`: a group's queue holds [`QUEUE`] proposals. Large proposals neither wait nor make
//! others wait. A round that takes longer than `ROUND_WAIT` is not waited for, so that a group
//! without a majority does not stop the other groups.

use futures_util::FutureExt as _;
use std::iter::Peekable;
use std::sync::Arc;

use tokio::sync::mpsc;

use crate::entry_bundle;
use crate::metrics::Metrics;
use crate::openraft_instance::Replica;
use crate::openraft_types::{LeaderId, Proposed, Proposer};
use crate::proposal_quota::{EntryCommand, Permit};
use crate::round_tracker::{Pace, RoundTicket, RoundTracker};

/// Proposals of one group that can wait for a round; further callers wait until there is room. A
/// copyset accepts as many requests.
const QUEUE: usize = 2048;
/// A proposal of more bytes, or a round that has gathered four times as many, starts at once.
/// Waiting would save nothing and delay large writes.
const SMALL_BYTES: usize = 64 << 10;

/// After so many rounds of several proposals each, their callers are expected back. A burst of
/// writes that ends with a lone one, as a journal's commit does, has fewer.
const STEADY_ROUNDS: usize = 4;

/// A command, and the sender for its outcome.
pub(crate) struct Proposal {
    pub(crate) command: EntryCommand,
    pub(crate) proposer: Proposer<Proposed>,
    /// The only leadership that may log it.
    pub(crate) leader: Option<LeaderId>,
}

/// Starts the task that gathers proposals for `replica`. It ends when the returned sender is
/// dropped. All groups of a host share `tracker`.
pub(crate) fn start(
    replica: Arc<dyn Replica>,
    tracker: Arc<RoundTracker>,
    metrics: Arc<Metrics>,
) -> mpsc::Sender<Proposal> {
    let (queue, proposals) = mpsc::channel(QUEUE);
    tokio::spawn(run(replica, tracker, metrics, proposals).boxed());
    queue
}

async fn run(
    replica: Arc<dyn Replica>,
    tracker: Arc<RoundTracker>,
    metrics: Arc<Metrics>,
    mut queue: mpsc::Receiver<Proposal>,
) {
    let mut round = Vec::new();
    let mut steady_rounds = 0;
    let mut expected = 0;
    let pace = Arc::<Pace>::default();
    while gather(&mut round, &mut queue, &tracker, &pace, expected).await {
        steady_rounds = if round.len() > 1 { steady_rounds + 1 } else { 0 };
        expected = if steady_rounds >= STEADY_ROUNDS { round.len() } else { 0 };

        metrics.round_proposals.observe(round.len() as f64);
        let mut proposals = round.drain(..).peekable();
        while let Some(first) = proposals.next() {
            let mut proposal = bundled(first, &mut proposals);
            if proposal.command.is_bundle || proposal.command.bytes() <= SMALL_BYTES {
                proposal.proposer.ticket = Some(RoundTicket::take(&tracker, &pace));
            }
            // The proposal enters openraft here. A replica that has stopped drops the proposer, and
            // the callers see that.
            let _ = replica.propose(proposal.command, proposal.proposer, proposal.leader).await;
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
        command: EntryCommand { command: entry_bundle::tie(&commands), permit, is_bundle: true },
        proposer,
        leader: None,
    }
}

/// Gathers the next round into `round`, with the `expected` callers of the one before. Returns
/// false if all senders are gone.
async fn gather(
    round: &mut Vec<Proposal>,
    queue: &mut mpsc::Receiver<Proposal>,
    tracker: &RoundTracker,
    pace: &Pace,
    expected: usize,
) -> bool {
    if queue.recv_many(round, QUEUE).await == 0 {
        return false;
    }
    // The proposals that arrived in the same read of a connection come from tasks that are ready to
    // run by now.
    spline_wire::yield_to_ready().await;

    let number = tracker.in_flight().number;
    let mut is_drained = false;
    let waiting = async {
        let mut drained = std::pin::pin!(tracker.drained());
        while has_room(round) && !is_drained {
            tokio::select! {
                biased;
                more = queue.recv_many(round, QUEUE) => if more == 0 { return },
                () = &mut drained => is_drained = true,
            }
        }

        // Without this wait the callers would take turns in two small rounds.
        if pace.follows_slow_round() {
            let wanted = (round.len() + expected) * 3 / 4;
            while round.len() < wanted && has_room(round) && queue.recv_many(round, QUEUE).await > 0
            {
            }
        }
    };

    // One timer for both waits, because setting one costs two system calls.
    if tokio::time::timeout(pace.wait(), waiting).await.is_err() && !is_drained {
        tracker.abandon(number);
    }
    true
}

fn has_room(round: &[Proposal]) -> bool {
    let sizes = || round.iter().map(|proposal| proposal.command.bytes());
    round.len() < QUEUE
        && sizes().all(|bytes| bytes < SMALL_BYTES)
        && sizes().sum::<usize>() < 4 * SMALL_BYTES
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use bytes::Bytes;
    use futures_util::FutureExt;
    use tokio::time::Instant;

    use super::*;
    use crate::openraft_types::proposer;
    use crate::round_tracker::ROUND_WAIT;
    use crate::vocabulary::LogCommand;

    fn proposal(bytes: usize) -> Proposal {
        let command = LogCommand::new(Bytes::new(), Bytes::from(vec![0; bytes]));
        Proposal { command: EntryCommand::from(command), proposer: proposer().0, leader: None }
    }

    #[tokio::test(start_paused = true)]
    async fn what_arrives_during_a_round_makes_up_the_next_one() {
        let (sender, mut queue) = mpsc::channel(QUEUE);
        let (tracker, pace) = (Arc::<RoundTracker>::default(), Arc::<Pace>::default());
        let mut round = Vec::new();
        let begun = Instant::now();
        sender.send(proposal(4096)).await.expect("there is room");
        assert!(gather(&mut round, &mut queue, &tracker, &pace, 0).await);
        assert_eq!(
            (round.len(), begun.elapsed()),
            (1, Duration::ZERO),
            "nothing is under way: no wait"
        );

        let tickets = [RoundTicket::take(&tracker, &pace), RoundTicket::take(&tracker, &pace)];
        let mut next = Vec::new();
        {
            let mut gathering = std::pin::pin!(gather(&mut next, &mut queue, &tracker, &pace, 0));
            for _ in 0..3 {
                sender.send(proposal(4096)).await.expect("there is room");
                assert!(
                    gathering.as_mut().now_or_never().is_none(),
                    "the round before is under way"
                );
            }
            let [first, second] = tickets;
            drop(first);
            assert!(gathering.as_mut().now_or_never().is_none(), "half of it is");
            drop(second);
            assert!(gathering.await);
        }
        assert_eq!((next.len(), begun.elapsed()), (3, Duration::ZERO));
        drop(sender);
        assert!(!gather(&mut next, &mut queue, &tracker, &pace, 0).await);
    }

    #[tokio::test(start_paused = true)]
    async fn only_after_a_slow_round_the_next_one_waits_for_its_callers() {
        let (sender, mut queue) = mpsc::channel(QUEUE);
        let (tracker, pace) = (Arc::<RoundTracker>::default(), Arc::<Pace>::default());
        // How long the round before took, what has gathered and what is on its way; then the size
        // of the round and its wait.
        let cases = [(0, 2, 9, 2, 0), (2, 2, 9, 11, 0), (2, 2, 1, 3, 3), (100, 2, 0, 2, 6)];
        for (took, gathered, coming, size, waited) in cases {
            let ticket = RoundTicket::take(&tracker, &pace);
            tokio::time::advance(Duration::from_millis(took)).await;
            drop(ticket);

            let send = |count| {
                (0..count).for_each(|_| sender.try_send(proposal(4096)).expect("there is room"))
            };
            let (mut round, begun) = (Vec::new(), Instant::now());
            send(gathered);
            {
                let mut gathering =
                    std::pin::pin!(gather(&mut round, &mut queue, &tracker, &pace, 10));
                // The first poll only yields.
                let has_ended = (0..2).any(|_| gathering.as_mut().now_or_never().is_some());
                send(coming);
                assert!(has_ended || gathering.await);
            }
            assert_eq!((round.len(), begun.elapsed()), (size, Duration::from_millis(waited)));
            while queue.try_recv().is_ok() {}
        }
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
            let commands = if command.is_bundle {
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

    #[tokio::test(start_paused = true)]
    async fn large_proposals_and_those_behind_a_stuck_group_do_not_wait_long() {
        let (sender, mut queue) = mpsc::channel(QUEUE);
        let (tracker, pace) = (Arc::<RoundTracker>::default(), Arc::<Pace>::default());
        let stuck = RoundTicket::take(&tracker, &Arc::default());
        let (mut round, begun) = (Vec::new(), Instant::now());
        sender.send(proposal(1 << 20)).await.expect("there is room");
        assert!(gather(&mut round, &mut queue, &tracker, &pace, 0).await);
        assert_eq!((round.len(), begun.elapsed()), (1, Duration::ZERO));
        round.clear();
        sender.send(proposal(4096)).await.expect("there is room");
        assert!(gather(&mut round, &mut queue, &tracker, &pace, 0).await);
        assert_eq!(round.len(), 1);
        let waited = begun.elapsed();
        assert!(waited <= 2 * *ROUND_WAIT.start(), "{waited:?}");

        // The stuck proposal is abandoned: no later round waits for it, and its end changes
        // nothing.
        round.clear();
        sender.send(proposal(4096)).await.expect("there is room");
        assert!(gather(&mut round, &mut queue, &tracker, &pace, 0).await);
        assert_eq!((round.len(), begun.elapsed()), (1, waited));
        let ticket = RoundTicket::take(&tracker, &pace);
        drop(stuck);
        assert_eq!(tracker.in_flight().proposals, 1);
        drop(ticket);
        assert_eq!(tracker.in_flight().proposals, 0);
    }
}
