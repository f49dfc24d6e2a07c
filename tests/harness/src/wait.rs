//! Waits for conditions, with a time limit.

use std::time::{Duration, Instant};

/// Interval at which a condition is checked.
const LOOK_EVERY: Duration = Duration::from_millis(20);
/// A look that starts a process takes longer. The pause after it is longer by this factor, so that
/// waiting tests leave the processors to others.
const PAUSE_PER_LOOK: u32 = 15;
/// But a pause adds at most this part to the time that has been waited.
const WAITED_PER_PAUSE: u32 = 3;
const PAUSE_MAX: Duration = Duration::from_millis(300);

/// Waits until `condition` returns a value.
///
/// # Errors
/// If it does not within `limit`. The message contains `what` and the last error of the condition.
pub fn wait_until<T>(
    what: &str,
    limit: Duration,
    mut condition: impl FnMut() -> anyhow::Result<Option<T>>,
) -> anyhow::Result<T> {
    wait(LOOK_EVERY, what, limit, &mut condition)
}

/// Like [`wait_until`], for a condition that takes seconds and starts a process for each look.
///
/// # Errors
/// As [`wait_until`].
pub fn wait_calmly<T>(
    what: &str,
    limit: Duration,
    mut condition: impl FnMut() -> anyhow::Result<Option<T>>,
) -> anyhow::Result<T> {
    wait(LOOK_EVERY * 10, what, limit, &mut condition)
}

fn wait<T>(
    pause: Duration,
    what: &str,
    limit: Duration,
    condition: &mut dyn FnMut() -> anyhow::Result<Option<T>>,
) -> anyhow::Result<T> {
    let start = Instant::now();
    let deadline = start + limit;
    loop {
        let begun = Instant::now();
        match condition() {
            Ok(Some(value)) => return Ok(value),
            Ok(None) if Instant::now() > deadline => {
                anyhow::bail!("waited in vain: for={what} limit={limit:?}")
            }
            Err(error) if Instant::now() > deadline => {
                return Err(error.context(format!("waited in vain: for={what} limit={limit:?}")));
            }
            _ => {}
        }

        let longer = (begun.elapsed() * PAUSE_PER_LOOK).min(start.elapsed() / WAITED_PER_PAUSE);
        std::thread::sleep(pause.max(longer.min(PAUSE_MAX)));
    }
}
