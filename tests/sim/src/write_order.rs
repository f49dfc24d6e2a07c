//! Checks `log_before_chunk` at the disks: no data of a guest is written to a slab while it is
//! first on its way to that host's log. Guests rarely see the harm, so no history would show it.

use crate::cluster::files::{LOG, SLABS};
use crate::kernel::{self, HostId, ProcessId};
use crate::sectors::{self, Tag};
use spline_types::lock::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::MutexGuard;

struct Writes {
    /// What each host has begun to write to its log or its slabs.
    seen: BTreeSet<(HostId, Tag)>,
    /// What is on its way to a log, and nowhere else on that host.
    unlogged: BTreeSet<(ProcessId, Tag)>,
    /// For each host, the first data that has passed its log.
    early: BTreeMap<HostId, Tag>,
}

fn writes() -> MutexGuard<'static, Writes> {
    static WRITES: Mutex<Writes> = Mutex::new(Writes {
        seen: BTreeSet::new(),
        unlogged: BTreeSet::new(),
        early: BTreeMap::new(),
    });
    WRITES.lock()
}

/// A write that has not ended, with the data that it is the first to log.
pub(crate) struct Write(Vec<(ProcessId, Tag)>);

impl Drop for Write {
    fn drop(&mut self) {
        self.0.iter().for_each(|it| _ = writes().unlogged.remove(it));
    }
}

/// Notes a write of the calling thread.
pub(crate) fn begin(host: HostId, path: &str, data: &[u8], is_durable: bool) -> Write {
    let (is_log, is_slab) = (path.contains(LOG), path.contains(SLABS));
    let process = kernel::with(|kernel| kernel.scheduler.process());
    let (mut writes, mut logged) = (writes(), Vec::new());

    for tag in sectors::tags_in(if is_log || is_slab { data } else { &[] }) {
        if writes.seen.insert((host, tag)) && is_log {
            writes.unlogged.insert((process, tag));
            logged.push((process, tag));
        }
        // A durable write is large data, which goes to a free slot before the log refers to it.
        if is_slab && !is_durable && writes.unlogged.contains(&(process, tag)) {
            writes.early.entry(host).or_insert(tag);
        }
    }
    Write(logged)
}

/// Data that has passed the log of this host. A replica transfer or a repair may have brought it.
pub(crate) fn early_write(host: HostId) -> Option<Tag> {
    writes().early.get(&host).copied()
}
