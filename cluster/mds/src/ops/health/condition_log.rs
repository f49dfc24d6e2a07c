//! Logs the condition of the cluster: one message when it gets worse, and one when it improves.
//!
//! Called by [`crate::ops::chunkservers`] with each tick. `cluster status` shows the current
//! condition, the log its history.

use crate::condition::{Condition, Kind, Warning, Writes};
use spline_types::ordered::set_of;
use std::collections::BTreeSet;

/// The warnings that were logged and still hold: their kinds and subjects.
#[derive(Debug, Default)]
pub(crate) struct LoggedWarnings {
    warnings: BTreeSet<(Kind, String)>,
}

/// A change to log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Change {
    /// A new warning.
    Worse(Warning, Writes),
    /// No warning of this kind holds any more.
    Better(Kind, Writes),
}

impl LoggedWarnings {
    /// The changes since the last call.
    pub(crate) fn changes(&mut self, condition: &Condition) -> Vec<Change> {
        let writes = condition.writes;
        let key = |warning: &Warning| (warning.kind, warning.subject.clone());
        let before =
            std::mem::replace(&mut self.warnings, condition.warnings.iter().map(key).collect());
        let holds = |kind: &Kind| condition.warnings.iter().any(|warning| warning.kind == *kind);
        let over = set_of(before.iter().map(|(kind, _)| *kind).filter(|kind| !holds(kind)));
        let better = over.into_iter().map(|kind| Change::Better(kind, writes));
        let worse = condition.warnings.iter().filter(|warning| !before.contains(&key(warning)));
        worse.map(|warning| Change::Worse(warning.clone(), writes)).chain(better).collect()
    }
}

impl Change {
    /// Logs the change.
    pub(crate) fn log(&self) {
        match self {
            Self::Worse(Warning { kind, text, .. }, writes) => {
                tracing::warn!(warning = kind.name(), writes = writes.name(), "{text}");
            }
            Self::Better(kind, writes) => {
                tracing::info!(over = kind.name(), writes = writes.name(), "{}", kind.end());
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn condition(warnings: &[(&'static str, &str)]) -> Condition {
        let warning = |(kind, text): &(&'static str, &str)| {
            let subject = if *kind == "down" { text } else { "" }.to_owned();
            let kind = *Kind::ALL.iter().find(|it| it.name() == *kind).expect("a kind");
            Warning::new(kind, subject, (*text).to_owned())
        };
        Condition { writes: Writes::Wait, warnings: warnings.iter().map(warning).collect() }
    }

    /// The kinds that are logged, and whether the condition got worse.
    fn logged(
        log: &mut LoggedWarnings,
        warnings: &[(&'static str, &str)],
    ) -> Vec<(&'static str, bool)> {
        let changes = log.changes(&condition(warnings)).into_iter().map(|change| match change {
            Change::Worse(warning, _) => (warning.kind.name(), true),
            Change::Better(kind, _) => (kind.name(), false),
        });
        changes.collect()
    }

    #[test]
    fn each_change_is_logged_once() {
        let mut log = LoggedWarnings::default();
        assert_eq!(logged(&mut log, &[]), []);
        let worse = [("unavailable", "in 9 of 12 copysets"), ("down", "chunkserver 1 is down")];
        assert_eq!(logged(&mut log, &worse), [("unavailable", true), ("down", true)]);
        assert_eq!(logged(&mut log, &worse), [], "it was said");
        let healing =
            [("unavailable", "in 3 of 12 copysets"), ("down", "chunkservers 1, 2 are down")];
        assert_eq!(
            logged(&mut log, &healing),
            [("down", true)],
            "another chunkserver, but no line for each copyset"
        );
        assert_eq!(logged(&mut log, &healing[1..]), [("unavailable", false)]);
        assert_eq!(logged(&mut log, &[]), [("down", false)]);
        assert_eq!(logged(&mut log, &worse[..1]), [("unavailable", true)], "again");
    }

    #[test]
    fn every_kind_has_words_for_its_end() {
        for kind in Kind::ALL {
            assert!(kind.end().contains(' '), "{kind:?}");
        }
    }
}
