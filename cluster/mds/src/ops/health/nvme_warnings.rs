//! Warnings about exports over NVMe/TCP.

use super::phrases::and_more;
use crate::condition::Condition;
use crate::ops::soft_state::portal_registry::PortalRegistry;
use crate::state::MetaState;
use std::time::Instant;

impl Condition {
    /// Adds the exports that nobody serves, and those that have no portal to spare.
    pub(crate) fn warn_of_exports(
        &mut self,
        state: &MetaState,
        portals: &PortalRegistry,
        now: Instant,
    ) {
        if portals.is_starting(now) {
            return;
        }

        let (mut unserved, mut single) = (Vec::new(), Vec::new());
        for (id, export) in state.nvme().iter() {
            if !portals.is_served(export, now) {
                unserved.push(id);
            } else if portals.candidates(export, now).filter(|it| it.presence.is_live()).count() < 2
            {
                single.push(id);
            }
        }

        let unserved_text = "no portal serves these NVMe exports, so their hosts wait; spline nvme \
                             ls tells why";
        let single_text = "these NVMe exports have only one portal that is up; start spline-nvme \
                           on the others, or name more with spline nvme export --portal";
        for (kind, ids, text) in
            [("nvme_unserved", unserved, unserved_text), ("nvme_one_portal", single, single_text)]
        {
            if let Some(first) = ids.first().and_then(|id| state.volume(*id)) {
                let names = and_more(first.name.as_str(), ids.len() - 1);
                self.warn_about(kind, first.name.to_string(), format!("{text}: {names}"));
            }
        }
    }
}
