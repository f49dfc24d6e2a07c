//! The memory that the connections of confined hosts hold, summed by tenant or prefix (`bounded`).

use spline_trust::VolumePrefix;
use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

/// Most bytes of requests and unsent answers for one tenant: those of several busy mounts.
const SHARE_BYTES_MAX: usize = 256 << 20;

/// The sums.
#[derive(Default)]
pub(crate) struct MemoryShares(HashMap<VolumePrefix, Arc<AtomicUsize>>);

impl MemoryShares {
    /// The part of a new connection.
    pub(crate) fn join(&mut self, prefix: VolumePrefix) -> MemoryShare {
        MemoryShare { sum: Arc::clone(self.0.entry(prefix).or_default()), own: 0 }
    }
}

/// What one connection adds to its sum.
pub struct MemoryShare {
    sum: Arc<AtomicUsize>,
    own: usize,
}

impl MemoryShare {
    /// Notes what the connection holds now. Returns whether it may read another request.
    pub(crate) fn hold(&mut self, bytes: usize) -> bool {
        let change = bytes.wrapping_sub(std::mem::replace(&mut self.own, bytes));
        self.sum.fetch_add(change, Ordering::Relaxed).wrapping_add(change) < SHARE_BYTES_MAX
    }
}

impl Drop for MemoryShare {
    fn drop(&mut self) {
        self.hold(0);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_tenant_waits_for_its_own_connections_alone() {
        let mut shares = MemoryShares::default();
        let [mut first, mut second, mut foreign] =
            ["a/", "a/", "b/"].map(|prefix| shares.join(prefix.parse().expect("a prefix")));
        assert!(!first.hold(SHARE_BYTES_MAX) && !second.hold(0) && foreign.hold(1));

        drop(first);
        assert!(second.hold(1));
    }
}
