//! Reads from the environment how often a test is repeated, for how long it runs, and with which
//! seed.

use anyhow::Context;
use std::hash::{BuildHasher, RandomState};
use std::time::Duration;

/// Number of rounds of a test: `SPLINE_ROUNDS` if it is set, as in `make soak`, else `usual`.
pub fn rounds(usual: usize) -> usize {
    std::env::var("SPLINE_ROUNDS").ok().and_then(|text| text.parse().ok()).unwrap_or(usual)
}

/// Duration of a random test: `SPLINE_SOAK_SECONDS` if it is set, as in `make soak`, else `usual`.
///
/// # Errors
/// If the variable is not a number.
pub fn soak_time(usual: Duration) -> anyhow::Result<Duration> {
    Ok(number("SPLINE_SOAK_SECONDS")?.map_or(usual, Duration::from_secs))
}

/// Seed of a random test: `SPLINE_SEED` if it is set, else a random number. The test must print it.
///
/// # Errors
/// If the variable is not a number.
pub fn seed() -> anyhow::Result<u64> {
    // The standard library's hash keys are random. 32 bits are enough, and easy to type.
    Ok(number("SPLINE_SEED")?.unwrap_or_else(|| RandomState::new().hash_one(0) >> 32))
}

/// A variable that is not a number is an error. If it were ignored, another run than the requested
/// one would succeed.
fn number(variable: &str) -> anyhow::Result<Option<u64>> {
    let Some(text) = std::env::var_os(variable) else { return Ok(None) };
    let text = text.to_string_lossy();
    text.parse().map(Some).with_context(|| format!("not a number: {variable}={text}"))
}
