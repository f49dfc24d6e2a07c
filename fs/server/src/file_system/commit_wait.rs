//! Decides whether the answer to a change waits for its commit (`shared_is_durable`). Pure.

use spline_files::Errno;

/// What is known of a change that has just been executed.
#[derive(Clone, Copy, Default, Debug)]
pub(super) struct Executed {
    pub(super) refusal: Option<Errno>,
    /// It has read or changed an inode whose last change, by another mount, is not yet durable.
    pub(super) touches_shared: bool,
    /// See [`spline_tree::Effects::needs_commit`].
    pub(super) needs_commit: bool,
    pub(super) is_synchronous: bool,
    pub(super) is_space_low: bool,
    pub(super) is_volume_refusing: bool,
    /// It maps directly written data, while much data is not yet committed.
    pub(super) adds_to_backlog: bool,
}

/// Why an answer waits.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Reason {
    /// The answer would tell of another mount's change.
    Shared,
    /// Other mounts may have filled the quota.
    Quota,
    /// A replay might have another result.
    NotReplayable,
    /// The mount has asked for it.
    Synchronous,
    /// Replays of several mounts might not fit in another order.
    LowSpace,
    /// The change might never be committed.
    VolumeRefuses,
    /// The mount must not write faster than the pool's room is counted.
    Backlog,
}

impl Executed {
    /// `None` if the answer may go out at once, because the mount can replay the change.
    pub(super) fn reason_to_wait(self) -> Option<Reason> {
        [
            (self.touches_shared, Reason::Shared),
            (self.refusal == Some(Errno::QuotaExceeded), Reason::Quota),
            (self.needs_commit, Reason::NotReplayable),
            (self.is_synchronous, Reason::Synchronous),
            (self.is_space_low, Reason::LowSpace),
            (self.is_volume_refusing, Reason::VolumeRefuses),
            (self.adds_to_backlog, Reason::Backlog),
        ]
        .into_iter()
        .find_map(|(holds, reason)| holds.then_some(reason))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_reason_alone_makes_an_answer_wait() {
        let own = Executed::default();
        for (change, expected) in [
            (own, None),
            (Executed { refusal: Some(Errno::NoSpace), ..own }, None),
            (Executed { touches_shared: true, ..own }, Some(Reason::Shared)),
            (Executed { refusal: Some(Errno::QuotaExceeded), ..own }, Some(Reason::Quota)),
            (Executed { needs_commit: true, ..own }, Some(Reason::NotReplayable)),
            (Executed { is_synchronous: true, ..own }, Some(Reason::Synchronous)),
            (Executed { is_space_low: true, ..own }, Some(Reason::LowSpace)),
            (Executed { is_volume_refusing: true, ..own }, Some(Reason::VolumeRefuses)),
            (Executed { adds_to_backlog: true, ..own }, Some(Reason::Backlog)),
        ] {
            assert_eq!(change.reason_to_wait(), expected, "{change:?}");
        }
    }
}
