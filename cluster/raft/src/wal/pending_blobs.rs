//! Records that wait until large data is durable outside of the log.
//!
//! Called by the log's state, which sends each record through here, and by `blob_writer`.
//!
//! Records of one group stay in order: behind an entry that waits, the group's later records wait
//! too. Other groups' records do not.

use std::collections::{HashMap, VecDeque};

use super::queue::Op;
use crate::vocabulary::{GroupId, LogCommand};

/// Bytes that a task stores at once, or one larger entry.
const BYTES_AT_ONCE: usize = 4 << 20;

/// The waiting records.
#[derive(Default)]
pub(super) struct PendingBlobs {
    groups: HashMap<GroupId, VecDeque<Op>>,
    /// Commands whose data no task has taken yet.
    commands: VecDeque<(GroupId, LogCommand)>,
    bytes: u64,
}

impl PendingBlobs {
    /// Bytes of the waiting records.
    pub(super) fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Returns the record if it need not wait.
    pub(super) fn enter(&mut self, op: Op) -> Option<Op> {
        let command = op.unplaced().cloned();
        if command.is_none() && !self.groups.contains_key(&op.group) {
            return Some(op);
        }
        self.commands.extend(command.map(|command| (op.group, command)));
        self.bytes += op.length;
        self.groups.entry(op.group).or_default().push_back(op);
        None
    }

    /// Whether there is data that no task has taken yet.
    pub(super) fn has_work(&self) -> bool {
        !self.commands.is_empty()
    }

    /// Takes commands whose data is to be stored.
    pub(super) fn take_work(&mut self) -> Vec<(GroupId, LogCommand)> {
        let mut bytes = 0;
        let mut taken = Vec::new();
        while let Some((_, command)) = self.commands.front() {
            bytes += command.payload.len();
            if bytes > BYTES_AT_ONCE && !taken.is_empty() {
                break;
            }
            taken.extend(self.commands.pop_front());
        }
        taken
    }

    /// Returns the records of a group that need not wait any more, in order.
    pub(super) fn leave(&mut self, group: GroupId) -> Vec<Op> {
        let Some(ops) = self.groups.get_mut(&group) else { return Vec::new() };
        let count = ops.iter().take_while(|op| op.unplaced().is_none()).count();
        let ready: Vec<_> = ops.drain(..count).collect();
        if ops.is_empty() {
            self.groups.remove(&group);
        }
        self.bytes -= ready.iter().map(|op| op.length).sum::<u64>();
        ready
    }

    /// Drops the pending blobs, because the log has failed.
    pub(super) fn drain(&mut self) -> Vec<Op> {
        std::mem::take(self).groups.into_values().flatten().collect()
    }
}
