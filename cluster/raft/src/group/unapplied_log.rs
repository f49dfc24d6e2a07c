//! Shows a state machine the commands that its log has beyond the applied ones.
//!
//! A snapshot is about to replace them, and they may have the last sound copy of some data. They
//! may be uncommitted. Must not know what a command means.

use std::sync::{Arc, Weak};

use openraft::EntryPayload;

use super::Group;
use crate::entry_bundle;
use crate::hosted_replica::Member;
use crate::proposal_quota::EntryKind;
use crate::vocabulary::LogCommand;

/// A view of a replica's log. It does not keep the replica alive.
pub struct UnappliedLog(Weak<Member>);

impl Group {
    /// The commands that this replica has logged, but not applied.
    pub fn unapplied_log(&self) -> UnappliedLog {
        UnappliedLog(Arc::downgrade(&self.member))
    }
}

impl UnappliedLog {
    /// Passes each command to `visit`, up to the first that cannot be read. A payload may have
    /// damage.
    pub async fn for_each(&self, mut visit: impl FnMut(&LogCommand)) {
        let Some(log) = self.0.upgrade().map(|member| member.log.clone()) else { return };
        let mut next = 0;
        while let Ok(entries) = log.read_unapplied(next).await
            && let Some(last) = entries.last()
        {
            next = last.log_id.index + 1;
            for entry in &entries {
                let EntryPayload::Normal(logged) = &entry.payload else { continue };
                if logged.kind == EntryKind::Bundle {
                    entry_bundle::untie(&logged.command).iter().flatten().for_each(&mut visit);
                } else {
                    visit(&logged.command);
                }
            }
        }
    }
}
