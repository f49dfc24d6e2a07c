//! Work that waits because the machine lacks something. The log says once when this begins and once
//! when it ends, however many replicas wait.
//!
//! Called by the state machine and the flusher, whose work can not be refused. Must not know: what
//! it is.

use spline_process::resource_shortage::Shortage;
use std::sync::{Mutex, MutexGuard};

/// For each kind of shortage, how many replicas wait.
#[derive(Default)]
pub struct ShortageWaits(Mutex<[usize; Shortage::ALL.len()]>);

/// Held while something waits.
pub struct WaitGuard<'a> {
    waits: &'a ShortageWaits,
    shortage: Shortage,
}

impl ShortageWaits {
    /// Notes that work waits until `shortage` ends.
    pub fn enter(&self, shortage: Shortage) -> WaitGuard<'_> {
        let mut counts = self.counts();
        counts[shortage as usize] += 1;
        if counts[shortage as usize] == 1 {
            let remedy = shortage.remedy();
            tracing::error!(
                what = %shortage, remedy, "the machine lacks something, replicas wait for it"
            );
        }
        WaitGuard { waits: self, shortage }
    }

    /// Whether any work waits until `shortage` ends.
    pub fn any(&self, shortage: Shortage) -> bool {
        self.counts()[shortage as usize] > 0
    }

    /// A shortage for whose end work waits.
    pub fn first(&self) -> Option<Shortage> {
        Shortage::ALL.into_iter().find(|shortage| self.any(*shortage))
    }

    fn counts(&self) -> MutexGuard<'_, [usize; Shortage::ALL.len()]> {
        self.0.lock().expect("no panic under the lock")
    }
}

impl WaitGuard<'_> {
    /// The shortage that is waited for.
    pub fn shortage(&self) -> Shortage {
        self.shortage
    }
}

impl Drop for WaitGuard<'_> {
    fn drop(&mut self) {
        let mut counts = self.waits.counts();
        counts[self.shortage as usize] -= 1;
        if counts[self.shortage as usize] == 0 {
            tracing::info!(
                what = %self.shortage, "the shortage is over, no replica waits any more"
            );
        }
    }
}
