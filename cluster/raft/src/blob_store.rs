//! Large data of commands that lies outside of the log. The user stores it where it will stay, so
//! it is written only once.
//!
//! The log calls [`BlobStore`] when it writes an entry, and [`Blob`] when it reads one back. Both
//! are the user's. Must not know: where the data lies, what a command means.
//!
//! *data_before_record*: a record names a blob only after the blob is durable, so a torn blob has
//! no name. As long as the log has the entry, the blob must not change: a leader that has just
//! started may have to send an entry that it can not apply yet. The log's name for it ends when the
//! record that ends the entry is durable. Earlier, a crash could bring the entry back.

use std::ops::Range;
use std::sync::Arc;

use futures_util::future::BoxFuture;

use crate::blob::Blob;
use crate::vocabulary::LogCommand;

/// Stores the large data of commands.
pub trait BlobStore: Send + Sync + 'static {
    /// Returns the part of the command's payload that may lie outside of the log; `None` if it is
    /// too small. Decides by the command alone.
    fn blob(&self, command: &LogCommand) -> Option<Range<usize>>;

    /// Stores these parts of some commands' payloads, and returns when they are durable. Returns
    /// `None` for those that must stay in the log, for example because there is no room. Several
    /// calls run at the same time.
    fn place<'a>(
        &'a self,
        parts: &'a [(&LogCommand, Range<usize>)],
    ) -> BoxFuture<'a, Vec<Option<Arc<dyn Blob>>>>;

    /// Finds what a log has named since before the start. `token` is that of [`Blob::token`].
    fn claim(&self, token: &[u8]) -> Arc<dyn Blob>;
}
