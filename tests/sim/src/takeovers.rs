//! Tells a fault when a chunkserver's Raft core takes over from direct appends: at a follower's
//! catch-up, or when a leader closes its reservation. A power cut at a random time would rarely
//! come right after that.

use crate::kernel::scheduler::Event;
use crate::kernel::{self, HostId};
use spline_types::lock::Mutex;
use std::time::Duration;

const NOTED: Event = Event::Named("takeover");

#[derive(Clone)]
pub(crate) struct Takeover {
    pub(crate) host: HostId,
    /// As the raft crate's `audit` names it.
    pub(crate) cause: String,
}

static LAST: Mutex<Option<Takeover>> = Mutex::new(None);

/// Notes one of the calling host.
pub(crate) fn note(cause: String) {
    kernel::with(|kernel| {
        *LAST.lock() = Some(Takeover { host: kernel.host_id(), cause });
        kernel.scheduler.announce(NOTED, usize::MAX);
    });
}

/// Waits for the next one, for at most `limit`.
pub(crate) fn next(limit: Duration) -> Option<Takeover> {
    kernel::wait(NOTED, Some(limit)).then(|| LAST.lock().clone())?
}
