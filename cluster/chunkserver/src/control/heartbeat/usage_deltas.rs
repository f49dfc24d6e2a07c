//! Shortens the usage in reports to what has changed since the report before.
//!
//! Called by [`super::Heartbeat`]. Pure. Each state of a copyset's usage has a version. A metadata
//! server that lacks the version on which a change builds asks for the whole, so a lost or late
//! report and a new metadata leader are all repaired in the same way.

use crate::control::heartbeat_messages::{CopysetReport, Usage};
use spline_types::{CopysetId, VolumeId};
use std::collections::HashMap;

/// What was reported of the copysets that are led here.
#[derive(Default)]
pub(super) struct ReportedUsage {
    last_version: u64,
    /// The term and the whole usage.
    copysets: HashMap<CopysetId, (u64, Usage)>,
}

impl ReportedUsage {
    /// Replaces whole usage by its changes, where there was a report in the same term.
    pub(super) fn shorten(&mut self, reports: &mut [CopysetReport]) {
        self.last_version += 1;
        let mut before = std::mem::take(&mut self.copysets);
        for report in reports.iter_mut().filter(|report| report.leader) {
            let usage = &mut report.usage;
            usage.to = self.last_version;
            let mut whole = usage.clone();
            if let Some((_, old)) =
                before.remove(&report.id).filter(|(term, _)| *term == report.term)
            {
                (usage.from, usage.pairs) = (old.to, changes(&old, &whole));
                if usage.pairs.is_empty() {
                    (usage.to, whole.to) = (old.to, old.to);
                }
            }
            self.copysets.insert(report.id, (report.term, whole));
        }
    }

    /// The next report has the whole usage of the copysets that are wanted.
    pub(super) fn forget(&mut self, is_wanted: impl Fn(&CopysetId) -> bool) {
        self.copysets.retain(|id, _| !is_wanted(id));
    }
}

fn changes(before: &Usage, after: &Usage) -> Vec<(VolumeId, u64)> {
    let (old, new) = (&before.pairs, &after.pairs);
    let changed = new.iter().copied().filter(|pair| {
        old.binary_search(pair).is_err() || before.coded_of(pair.0) != after.coded_of(pair.0)
    });
    let gone =
        old.iter().filter(|(volume, _)| new.binary_search_by_key(volume, |pair| pair.0).is_err());
    changed.chain(gone.map(|(volume, _)| (*volume, 0))).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sent(
        reported: &mut ReportedUsage,
        term: u64,
        pairs: &[(u64, u64)],
    ) -> (u64, u64, Vec<(u64, u64)>) {
        let usage = Usage::whole(
            pairs.iter().map(|(volume, bytes)| (VolumeId::new(*volume), *bytes)).collect(),
        );
        let mut reports = [CopysetReport { leader: true, term, usage, ..CopysetReport::default() }];
        reported.shorten(&mut reports);
        let Usage { from, to, pairs, .. } = &reports[0].usage;
        (*from, *to, pairs.iter().map(|(volume, bytes)| (volume.get(), *bytes)).collect())
    }

    #[test]
    fn only_changes_are_sent_until_the_whole_is_wanted() {
        let reported = &mut ReportedUsage::default();
        let (first, second) = ([(1, 10), (2, 20), (3, 30)], [(1, 10), (3, 31), (4, 40)]);
        assert_eq!(sent(reported, 1, &first), (0, 1, first.to_vec()));
        assert_eq!(sent(reported, 1, &first), (1, 1, vec![]));
        assert_eq!(sent(reported, 1, &second), (1, 3, vec![(3, 31), (4, 40), (2, 0)]));
        reported.forget(|_| true);
        assert_eq!(sent(reported, 1, &second), (0, 4, second.to_vec()));
        assert_eq!(
            sent(reported, 3, &second),
            (0, 5, second.to_vec()),
            "another replica has led in between"
        );
    }
}
