//! The warning about hosts that use TCP although RDMA is on.

use super::phrases::LINES_MAX;
use crate::condition::{Condition, Kind, named};
use crate::ops::host_names::name_at;
use crate::ops::soft_state::rdma_failures::{HostPair, RdmaFailures};
use spline_metadata::MetaState;
use std::time::Instant;

impl Condition {
    /// Adds one warning for each reason.
    pub(crate) fn warn_of_rdma(
        &mut self,
        failures: &RdmaFailures,
        state: &MetaState,
        now: Instant,
    ) {
        let names = |pair: &HostPair| pair.map(|address| name_at(state, address)).join(" and ");
        for (reason, pairs) in failures.by_reason(now).into_iter().take(LINES_MAX) {
            let text = format!(
                "TCP has taken the place of RDMA between {}: {reason}; after a repair, run spline \
                 doctor there",
                named(&Vec::from_iter(pairs.iter().map(names)))
            );
            self.warn_about(Kind::RdmaUnused, reason.to_owned(), text);
        }
    }
}
