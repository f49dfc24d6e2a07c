//! Decides which metadata servers vote. Has no side effects.
//!
//! A new server is a learner. Learners get votes when that makes the number of votes odd: an even
//! number bears no more losses than the odd one below it.

use crate::metrics::MemberMetrics;
use spline_metadata::record::members::{MemberId, Roster};
use spline_metadata::refusal::Refusal;
use spline_raft::{Group, NodeId};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// Most votes. More would slow every change, for a third loss at the same time.
const VOTES_MAX: usize = 5;
/// A server counts as silent after ten heartbeats without an answer.
const SILENT_AFTER: Duration = Duration::from_secs(1);
/// A server that lacks at most so many entries gets them in one message.
const CAUGHT_UP: u64 = 128;

/// Raft's name for a server.
pub(crate) fn node_of(id: MemberId) -> NodeId {
    NodeId(id.0.into())
}

/// The server that raft means.
pub(crate) fn member_of(node: NodeId) -> MemberId {
    MemberId(node.host().0)
}

/// A member of the raft group. Only the leader knows how far the others are.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Voter {
    /// Whether it has a vote.
    pub votes: bool,
    /// Entries that it lacks; `None` while it awaits a replica transfer.
    pub behind: Option<u64>,
    /// Time since it answered.
    pub heard: Option<Duration>,
}

impl Voter {
    /// Whether it answers, and has caught up.
    pub(crate) fn is_ready(&self) -> bool {
        self.heard.is_some_and(|heard| heard < SILENT_AFTER)
            && self.behind.is_some_and(|behind| behind <= CAUGHT_UP)
    }
}

/// The raft group at one moment.
#[derive(Clone, Debug)]
pub(crate) struct Voters {
    /// This server.
    pub me: MemberId,
    /// All members.
    pub all: BTreeMap<MemberId, Voter>,
    /// A change of votes is half done.
    pub is_joint: bool,
}

/// What the leader does next.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Step {
    /// Send the log to a new server.
    Teach(MemberId),
    /// Give votes to the first servers, and remove the second ones, in one change.
    Change(Vec<MemberId>, Vec<MemberId>),
    /// Let another server lead, which then removes this one.
    HandOver(MemberId),
    /// Delete the row of a server that has left.
    Forget(MemberId),
}

impl Voters {
    /// Their numbers, for the metrics.
    pub(crate) fn counts(&self) -> MemberMetrics {
        MemberMetrics {
            voters: self.those(|voter| voter.votes).len(),
            answering: self.those(|voter| voter.votes && voter.is_ready()).len(),
            learners: self.those(|voter| !voter.votes).len(),
        }
    }

    /// As this server sees them.
    pub(crate) fn of(group: &Group) -> Self {
        let (progress, status) = (group.progress(), group.status());
        let end = status.last_log.map_or(0, |last| last.index);
        let voter = |node: &NodeId| {
            let votes = status.voters.contains(node);
            let voter = match progress.iter().find(|other| other.node == *node) {
                Some(other) => Voter {
                    votes,
                    behind: other.matched.map(|has| end.saturating_sub(has)),
                    heard: other.heard,
                },
                None if *node == group.node() => {
                    Voter { votes, behind: Some(0), heard: Some(Duration::ZERO) }
                }
                None => Voter { votes, behind: None, heard: None },
            };
            (member_of(*node), voter)
        };
        Self {
            me: member_of(group.node()),
            all: status.voters.iter().chain(&status.learners).map(voter).collect(),
            is_joint: status.is_joint,
        }
    }

    /// The servers for which `is_so` holds.
    pub(crate) fn those(&self, is_so: impl Fn(&Voter) -> bool) -> BTreeSet<MemberId> {
        self.all.iter().filter(|(_, voter)| is_so(voter)).map(|(id, _)| *id).collect()
    }

    /// The best server to lead after this one.
    pub(crate) fn heir(&self, roster: &Roster) -> Option<MemberId> {
        let ready = &self.those(|voter| voter.votes && voter.is_ready()) - &leaving(roster);
        ready
            .into_iter()
            .filter(|id| *id != self.me)
            .min_by_key(|id| (self.all[id].behind, self.all[id].heard))
    }

    /// Who should vote without `leaving`; `None` if no majority of them is ready.
    fn wanted(&self, leaving: &BTreeSet<MemberId>) -> Option<BTreeSet<MemberId>> {
        let mut voters = &self.those(|voter| voter.votes) - leaving;
        let ready = &self.those(Voter::is_ready) - leaving;
        let learners = &ready - &voters;
        let most = (voters.len() + learners.len()).min(VOTES_MAX);
        let odd = if most.is_multiple_of(2) { most.saturating_sub(1) } else { most };
        voters.extend(learners.into_iter().take(odd.saturating_sub(voters.len())));
        (2 * voters.intersection(&ready).count() > voters.len()).then_some(voters)
    }

    /// The next step that makes the group fit the roster.
    pub(crate) fn step(&self, roster: &Roster) -> Option<Step> {
        let leaving = leaving(roster);
        if !self.is_joint
            && let Some(id) = roster.servers.keys().find(|id| !self.all.contains_key(id))
        {
            return Some(if leaving.contains(id) { Step::Forget(*id) } else { Step::Teach(*id) });
        }
        let add = &self.wanted(&leaving)? - &self.those(|voter| voter.votes);
        if leaving.contains(&self.me) {
            return Some(self.heir(roster).map_or_else(
                || Step::Change(add.into_iter().collect(), Vec::new()),
                Step::HandOver,
            ));
        }
        (self.is_joint || !add.is_empty() || !leaving.is_empty())
            .then(|| Step::Change(add.into_iter().collect(), leaving.into_iter().collect()))
    }

    /// Checks that the others can go on without a server.
    ///
    /// # Errors
    /// `Precondition`, with the remedy.
    pub(crate) fn may_leave(&self, roster: &Roster, id: MemberId) -> Result<(), Refusal> {
        let leaving = &leaving(roster) | &BTreeSet::from([id]);
        self.wanted(&leaving).map(drop).ok_or_else(|| {
            Refusal::precondition(format!(
                "without metadata server {id} no quorum would answer; first start the silent \
                 ones, remove those that are lost, or add a new one: ready={}",
                list(&self.those(Voter::is_ready))
            ))
        })
    }

    /// What an operator should know, as the leader sees it.
    pub(crate) fn warning(&self) -> Option<String> {
        let votes = self.those(|voter| voter.votes).len();
        let ready = self.those(|voter| voter.votes && voter.is_ready()).len();
        let silent = self.those(|voter| !voter.is_ready());

        if !silent.is_empty() {
            let danger = if ready <= votes / 2 + 1 {
                ", and with one more loss metadata stands still"
            } else {
                ""
            };
            return Some(format!(
                "a metadata server is silent or catches up{danger}; start it, or start a new one \
                 and run spline mds rm: id={}",
                list(&silent)
            ));
        }
        match votes {
            1 => Some(
                "only one metadata server votes: without it metadata stands still. With three \
                 servers all three vote"
                    .into(),
            ),
            2 => Some(
                "two metadata servers vote: without either of them metadata stands still. Add a \
                 third one"
                    .into(),
            ),
            _ => None,
        }
    }
}

fn leaving(roster: &Roster) -> BTreeSet<MemberId> {
    roster.servers.iter().filter(|(_, member)| member.leaving).map(|(id, _)| *id).collect()
}

fn list(ids: &BTreeSet<MemberId>) -> String {
    ids.iter().map(ToString::to_string).collect::<Vec<_>>().join(",")
}

#[cfg(test)]
mod tests {
    use super::*;
    use spline_metadata::record::members::Member;

    /// One word for each server; the first one leads. `v`: votes, `l`: learns, `-`: not in the
    /// group, `?`: silent, `x`: leaving.
    fn group(words: &str) -> (Voters, Roster) {
        let mut voters = Voters { me: MemberId::FIRST, all: BTreeMap::new(), is_joint: false };
        let mut roster = Roster::default();
        for (id, word) in (1..).map(MemberId).zip(words.split(' ')) {
            roster.servers.insert(
                id,
                Member {
                    store: String::new(),
                    address: ([127, 0, 0, 1], 1).into(),
                    leaving: word.contains('x'),
                },
            );
            if !word.contains('-') {
                let heard = if word.contains('?') { SILENT_AFTER } else { Duration::ZERO };
                voters.all.insert(
                    id,
                    Voter { votes: word.contains('v'), behind: Some(0), heard: Some(heard) },
                );
            }
        }
        (voters, roster)
    }

    fn change(add: &[u32], remove: &[u32]) -> Step {
        let ids = |ids: &[u32]| ids.iter().copied().map(MemberId).collect();
        Step::Change(ids(add), ids(remove))
    }

    #[test]
    fn votes_grow_from_one_to_three_to_five_and_are_replaced_in_one_change() {
        for (words, step) in [
            ("v -", Some(Step::Teach(MemberId(2)))),
            ("v l", None),
            ("v l l?", None),
            ("v l l", Some(change(&[2, 3], &[]))),
            ("v v v l", None),
            ("v v v l l", Some(change(&[4, 5], &[]))),
            ("v v v v v l l", None),
            ("v v v?x l", Some(change(&[4], &[3]))),
            ("v v vx", Some(change(&[], &[3]))),
            ("v v l", Some(change(&[3], &[]))),
            ("v v? vx", None),
            ("v l?x", Some(change(&[], &[2]))),
            ("vx v? v l", Some(Step::HandOver(MemberId(3)))),
            ("vx l", Some(change(&[2], &[]))),
            ("v v -x", Some(Step::Forget(MemberId(3)))),
        ] {
            let (voters, roster) = group(words);
            assert_eq!(voters.step(&roster), step, "{words}");
        }
    }

    #[test]
    fn a_new_leader_ends_a_joint_change_first() {
        let (voters, roster) = group("v v v -");
        assert_eq!(Voters { is_joint: true, ..voters }.step(&roster), Some(change(&[], &[])));
    }

    #[test]
    fn no_removal_takes_the_majority() {
        for (words, id, may) in [
            ("v", 1, false),
            ("v v v?", 2, false),
            ("v v v?", 3, true),
            ("v vx", 1, false),
            ("v l", 1, true),
        ] {
            let (voters, roster) = group(words);
            assert_eq!(voters.may_leave(&roster, MemberId(id)).is_ok(), may, "{words} {id}");
        }
    }

    #[test]
    fn the_warning_says_whether_one_more_loss_stops_metadata() {
        for (words, stops) in [
            ("v l", Some(true)),
            ("v v", Some(true)),
            ("v v v", None),
            ("v v v?", Some(true)),
            ("v v v v v?", Some(false)),
        ] {
            assert_eq!(
                group(words).0.warning().map(|text| text.contains("stands still")),
                stops,
                "{words}"
            );
        }
    }
}
