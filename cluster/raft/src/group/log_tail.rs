//! Reads the end of a replica's own log, which need not be committed.
//!
//! Called to find out what a replica would apply if it became the only member of its group.

use std::io;

use futures_util::TryStreamExt;
use openraft::EntryPayload;

use super::Group;
use crate::entry_bundle;
use crate::proposal_quota::EntryKind;
use crate::vocabulary::LogCommand;

impl Group {
    /// Visits the commands from the entry `first` to the end of the log, in order. A payload lacks
    /// the part that lies outside of the log.
    ///
    /// # Errors
    /// If the log cannot be read, or no longer has those entries.
    pub async fn visit_commands_from(
        &self,
        first: u64,
        mut visit: impl FnMut(&LogCommand) + Send,
    ) -> io::Result<()> {
        let log = &self.member.log;
        let mut entries = log.stream(log.bounds(&(first..)));
        while let Some(entry) = entries.try_next().await? {
            let EntryPayload::Normal(logged) = entry.payload else { continue };
            if logged.kind == EntryKind::Bundle {
                entry_bundle::untie(&logged.command)?.iter().for_each(&mut visit);
            } else {
                visit(&logged.command);
            }
        }
        Ok(())
    }
}
