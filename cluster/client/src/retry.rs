//! The retry policy: what the outcome of an attempt proves, and what to do next. Pure; called by
//! `volume`. Must never know sockets or clocks.

use crate::config::ClientConfig;
use bytes::Bytes;
use rand::RngExt;
use spline_types::Replication;
use spline_types::{ChunkOp, ChunkserverId, Fault, Unavailable};
use spline_wire::CallError;
use std::time::Duration;

/// The outcome of an attempt: the chunkserver's answer, or why there is none.
pub(crate) type Outcome = Result<Answer, CallError>;

/// A chunkserver's answer.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct Answer {
    /// The reply's payload, or the fault.
    pub(crate) result: Result<Bytes, Fault>,
    /// The copyset's leader, as far as the replica knows.
    pub(crate) leader_hint: Option<ChunkserverId>,
    /// How far the copyset's log is replicated, if the replica says.
    pub(crate) replication: Option<Replication>,
    /// The leader's applied index, if it gives a grant.
    pub(crate) grant: Option<u64>,
}

/// Why another attempt is needed.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Reason {
    NotLeader,
    Overloaded,
    Unreachable,
    NotSent,
    Lost,
    Deadline,
}

impl Reason {
    pub(crate) const fn name(self) -> &'static str {
        match self {
            Self::NotLeader => "not_leader",
            Self::Overloaded => "overloaded",
            Self::Unreachable => "no_majority",
            Self::NotSent => "not_sent",
            Self::Lost => "connection_lost",
            Self::Deadline => "deadline",
        }
    }
}

/// What to do next.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) enum Step {
    /// The span is finished.
    Finish(Result<Bytes, Fault>),
    /// Ask the replica that is said to lead, or one that was not asked yet. Pause when all were
    /// asked.
    Elsewhere { reason: Reason, leader_hint: Option<ChunkserverId> },
    /// Pause, then ask the same replica.
    Later { reason: Reason },
}

/// The meaning of an outcome.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct Judgement {
    pub(crate) step: Step,
    /// The attempt may have been executed, or may still be. The request must not be answered
    /// while a later command could be overtaken by it (`no_late_duplicate`).
    pub(crate) abandoned: bool,
}

/// Judges the outcome of an attempt.
pub(crate) fn judge(op: ChunkOp, outcome: Outcome) -> Judgement {
    let elsewhere = |reason| Step::Elsewhere { reason, leader_hint: None };
    // A late read does no harm.
    let unless_read = op.modifies();
    let (step, abandoned) = match outcome {
        Ok(Answer { result: Err(Fault::Unavailable(why)), leader_hint, .. }) => match why {
            Unavailable::NotLeader => {
                (Step::Elsewhere { reason: Reason::NotLeader, leader_hint }, false)
            }
            Unavailable::Overloaded => (Step::Later { reason: Reason::Overloaded }, false),
            // The command was logged, and may still get a majority.
            Unavailable::Unreachable => (elsewhere(Reason::Unreachable), unless_read),
        },
        // The cause of an internal error is unknown, so it is unknown whether the command was
        // executed.
        Ok(Answer { result: Err(Fault::Internal), .. }) => {
            (Step::Finish(Err(Fault::Internal)), unless_read)
        }
        Ok(Answer { result, .. }) => (Step::Finish(result), false),
        Err(CallError::NotSent(_)) => (elsewhere(Reason::NotSent), false),
        Err(CallError::Lost(_)) => (elsewhere(Reason::Lost), unless_read),
        Err(CallError::Deadline) => (elsewhere(Reason::Deadline), unless_read),
    };
    Judgement { step, abandoned }
}

/// Growing pauses with jitter: half of each pause is fixed, half is random, so that many waiting
/// spans do not retry at the same moment.
#[derive(Debug)]
pub(crate) struct Backoff {
    step: Duration,
    max: Duration,
}

impl Backoff {
    pub(crate) fn new(config: &ClientConfig) -> Self {
        Self { step: config.backoff_min, max: config.backoff_max }
    }

    /// Returns the next pause, at most the configured maximum.
    pub(crate) fn pause(&mut self, random: &mut impl rand::Rng) -> Duration {
        let step = self.step.min(self.max);
        // A pause is then about a sixth of the wait so far, so a new leader is found soon after its
        // election.
        self.step = (step + step / 6).min(self.max);
        step.mul_f64(random.random_range(0.5..=1.0))
    }
}

#[cfg(test)]
mod tests;
