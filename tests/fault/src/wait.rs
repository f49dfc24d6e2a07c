//! Waits for as long as processes may take to recover from a fault.

use crate::load_thread::RECOVERY_LIMIT;
use anyhow::anyhow;
use spline_harness::wait_until;
use std::thread::JoinHandle;

/// Waits until `condition` is true. The error is as that of [`wait_until`].
pub fn eventually(
    what: &str,
    mut condition: impl FnMut() -> anyhow::Result<bool>,
) -> anyhow::Result<()> {
    wait_until(what, RECOVERY_LIMIT, || Ok(condition()?.then_some(())))
}

/// Repeats `attempt` until it succeeds. The error is as that of [`wait_until`].
pub fn retry<T>(what: &str, mut attempt: impl FnMut() -> anyhow::Result<T>) -> anyhow::Result<T> {
    wait_until(what, RECOVERY_LIMIT, || attempt().map(Some))
}

/// Waits until a thread has ended, and returns its result.
pub fn join<T>(what: &str, thread: JoinHandle<anyhow::Result<T>>) -> anyhow::Result<T> {
    eventually(what, || Ok(thread.is_finished()))?;
    thread.join().map_err(|_| anyhow!("panicked"))?
}
