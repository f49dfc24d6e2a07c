//! Work that must not run in the caller's task.

use futures_util::FutureExt;
use std::io;

/// Runs work that opens, renames or syncs files, or computes for long, on a thread that may block.
/// The runtime has very few of them.
///
/// # Errors
/// Those of `work`.
pub(crate) async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> io::Result<T> + Send + 'static,
) -> io::Result<T> {
    tokio::task::spawn_blocking(work).await?
}

/// Runs work to its end even if the caller stops waiting, because it holds names of slots on its
/// way.
///
/// # Errors
/// Those of `work`.
pub(crate) async fn to_completion<T: Send + 'static>(
    work: impl Future<Output = io::Result<T>> + Send + 'static,
) -> io::Result<T> {
    tokio::spawn(work.boxed()).await?
}
