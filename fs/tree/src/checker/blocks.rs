//! Checks that each block has exactly one owner.

use super::report::CheckReport;
use crate::space::RESERVED_BYTES;
use spline_files::Span;
use std::collections::BTreeMap;

/// The ranges that have no owner yet, as starts by ends. Files mostly lie in the order of their
/// numbers, so these stay few.
pub(super) struct Unowned(BTreeMap<u64, u64>);

impl Unowned {
    pub(super) fn new(size: u64) -> Self {
        Self(BTreeMap::from([(size, RESERVED_BYTES)]))
    }

    /// Returns whether all of `span` was without an owner.
    pub(super) fn claim(&mut self, span: Span) -> bool {
        let range = self.0.range(span.end()..).next().filter(|(_, start)| **start <= span.address);
        let Some((&end, &start)) = range else { return false };

        self.0.remove(&end);
        let rests = [(span.address, start), (end, span.end())];
        self.0.extend(rests.into_iter().filter(|(end, start)| start < end));
        true
    }

    pub(super) fn finish(self, report: &mut CheckReport) {
        for (end, start) in self.0 {
            report.add(format_args!("bytes {start} to {end} of the volume have no owner"));
        }
    }
}
