//! The condition of the cluster: what happens to writes, and the warnings. The status and the
//! metrics show it.

mod kinds;

pub(crate) use kinds::Kind;

use crate::clock::Reading;

/// What happens to writes of the worst affected guests.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Writes {
    /// They are executed.
    #[default]
    GoOn,
    /// Unknown, because this metadata server has just started, or a gateway is silent.
    Unknown,
    /// Writes that need new space fail; others are executed.
    Refused,
    /// Writes wait, and perhaps reads.
    Wait,
}

impl Writes {
    /// All of them.
    pub(crate) const ALL: [Self; 4] = [Self::GoOn, Self::Unknown, Self::Refused, Self::Wait];

    /// The name for programs and metric labels.
    pub(crate) const fn name(self) -> &'static str {
        match self {
            Self::GoOn => "go_on",
            Self::Unknown => "unknown",
            Self::Refused => "refused",
            Self::Wait => "wait",
        }
    }
}

/// A problem that an operator should solve.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Warning {
    pub kind: Kind,
    /// The problem and its remedy.
    pub text: String,
    /// What it is about, without figures that change all the time. It is logged again when this
    /// changes.
    pub(crate) subject: String,
}

/// The condition of the cluster as guests experience it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Condition {
    /// What happens to writes.
    pub writes: Writes,
    /// The problems; first those that affect writes.
    pub warnings: Vec<Warning>,
}

impl Condition {
    pub(crate) fn warn(&mut self, writes: Writes, kind: Kind, text: String) {
        self.writes = self.writes.max(writes);
        self.warnings.push(Warning { kind, text, subject: String::new() });
    }

    /// Adds a warning that does not affect writes, and is logged for each `subject`.
    pub(crate) fn warn_about(&mut self, kind: Kind, subject: String, text: String) {
        self.warnings.push(Warning { kind, text, subject });
    }

    /// Adds that the leader's clock has jumped, if it has.
    pub(crate) fn warn_of_clock(&mut self, clock: Reading) {
        let Some(left) = clock.doubted_for else { return };
        let text = format!(
            "the clock of the metadata leader has jumped by {} s; for another {} min, tokens and \
             maintenance go by the time before the jump, and schedules and the deletions of tiers \
             wait for both times; new snapshots, backups, tasks and audit entries get the new \
             date; the trash and the ages of mirrors are not affected: if the clock is wrong, \
             correct it, and do not restart that server before; if it is right, wait, or restart \
             that server",
            (clock.latest_ms - clock.earliest_ms) / 1000,
            left.as_secs() / 60
        );
        self.warn(Writes::GoOn, Kind::ClockJump, text);
    }

    /// Adds that the metadata is one loss from standing still.
    pub(crate) fn warn_of_metadata(&mut self, text: String) {
        self.warn(Writes::GoOn, Kind::Metadata, text);
    }
}

/// `a, b and 3 more`, so that a message fits on a screen.
pub(crate) fn named(all: &[impl ToString]) -> String {
    const NAMED_MAX: usize = 8;
    let some = all.iter().take(NAMED_MAX).map(ToString::to_string).collect::<Vec<_>>().join(", ");
    match all.len().saturating_sub(NAMED_MAX) {
        0 => some,
        more => format!("{some} and {more} more"),
    }
}
