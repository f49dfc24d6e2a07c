//! The time by which two processes of a gateway measure the pause of an upgrade.

use rustix::time::{ClockId, clock_gettime};

/// The monotonic clock, which all processes of a machine share, in nanoseconds.
pub(crate) fn monotonic_ns() -> u64 {
    let now = clock_gettime(ClockId::Monotonic);
    // Counted from the start of the machine, so neither negative nor beyond 64 bits.
    (now.tv_sec as u64) * 1_000_000_000 + now.tv_nsec as u64
}
