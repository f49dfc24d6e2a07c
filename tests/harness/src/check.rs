//! Checks what a program has said.

use anyhow::{Context, ensure};

/// Checks that `text` contains `words`.
///
/// # Errors
/// The whole text, if it does not.
pub fn ensure_contains(text: &str, words: &str) -> anyhow::Result<()> {
    ensure!(text.contains(words), "{words:?} is not in: {text}");
    Ok(())
}

/// Checks that `outcome` is an error, and that it or one of its causes contains `why`.
///
/// # Errors
/// If it is a success, or another error.
pub fn ensure_error<T>(outcome: anyhow::Result<T>, why: &str) -> anyhow::Result<()> {
    let error = outcome.err().with_context(|| format!("not refused: {why}"))?;
    // The words of a command itself prove nothing.
    let failed = error.downcast_ref::<crate::tool::Failed>();
    ensure_contains(&failed.map_or_else(|| format!("{error:#}"), |it| it.said.clone()), why)
}
