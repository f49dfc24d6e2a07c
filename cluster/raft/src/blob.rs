//! A command's large data outside of the log, and the command's reference to it.
//!
//! `blob_store` makes blobs, and says how long they must stay. Must not know what a command means.

use std::any::Any;
use std::fmt;
use std::io;
use std::ops::Range;
use std::sync::{Arc, OnceLock};

use bytes::Bytes;

/// Stored data. It stays as it is until [`Blob::end`] was called and nobody holds it any more.
pub trait Blob: Any + Send + Sync {
    /// What the log writes to find the data again (at most 64 KiB).
    fn token(&self) -> Bytes;

    /// Reads the data. Blocks.
    ///
    /// # Errors
    /// `InvalidData` if it is not what was stored.
    fn read(&self) -> io::Result<Bytes>;

    /// Reads the data with any bytes in the damaged places, if this host's state machine can apply
    /// the command all the same, and finds the damage later. Blocks.
    fn read_damaged(&self) -> Option<Bytes> {
        None
    }

    /// Whether the place where the data was stored still exists. Does not read the data.
    fn is_there(&self) -> bool;

    /// The log does not need the data any more.
    fn end(&self);
}

/// Where a command's blob lies. All copies of a command share it. It is known once the command is
/// durable in this host's log.
#[derive(Clone, Default)]
pub struct BlobRef(Option<Arc<Cell>>);

struct Cell {
    /// The part of the payload.
    range: Range<usize>,
    /// Read from the log at the start; empty for new entries.
    token: Bytes,
    /// `None` if the payload is in the log after all.
    blob: OnceLock<Option<Arc<dyn Blob>>>,
}

impl BlobRef {
    /// All of the payload is in the log.
    pub(crate) const NOWHERE: BlobRef = BlobRef(None);

    /// A command whose payload may lie outside of the log, except for what is not in `range`.
    pub(crate) fn new(range: Range<usize>) -> BlobRef {
        BlobRef::found(range, Bytes::new())
    }

    /// A command that was found in the log.
    pub(crate) fn found(range: Range<usize>, token: Bytes) -> BlobRef {
        BlobRef(Some(Arc::new(Cell { range, token, blob: OnceLock::new() })))
    }

    /// Returns which part of the payload lies outside of the log, and where. `None` if it is all in
    /// the log, or not yet known.
    pub fn get(&self) -> Option<(&Range<usize>, &Arc<dyn Blob>)> {
        let cell = self.0.as_ref()?;
        Some((&cell.range, cell.blob.get()?.as_ref()?))
    }

    /// Returns the part that may lie outside of the log.
    pub(crate) fn range(&self) -> Option<&Range<usize>> {
        self.0.as_ref().map(|cell| &cell.range)
    }

    /// Notes where the blob lies, or that it stays in the log.
    pub(crate) fn settle(&self, blob: Option<Arc<dyn Blob>>) {
        if let Some(cell) = &self.0 {
            // It is stored once.
            let _ = cell.blob.set(blob);
        }
    }

    /// Whether it is known where all of the payload lies.
    pub(crate) fn is_settled(&self) -> bool {
        self.0.as_ref().is_none_or(|cell| cell.blob.get().is_some())
    }

    /// Finds the blob of a command that was found in the log, by its token.
    pub(crate) fn claim(&self, find: impl FnOnce(&[u8]) -> Arc<dyn Blob>) {
        if let Some(cell) = self.0.as_ref().filter(|cell| !cell.token.is_empty()) {
            cell.blob.get_or_init(|| Some(find(&cell.token)));
        }
    }

    /// Ends the log's name for the blob.
    pub(crate) fn end(&self) {
        if let Some((_, blob)) = self.get() {
            blob.end();
        }
    }

    /// Bytes outside of the log.
    pub(crate) fn bytes(&self) -> u64 {
        self.get().map_or(0, |(range, _)| range.len() as u64)
    }
}

/// Where the data lies makes no difference to a command.
impl PartialEq for BlobRef {
    fn eq(&self, _: &BlobRef) -> bool {
        true
    }
}

impl Eq for BlobRef {}

impl fmt::Debug for BlobRef {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("BlobRef").field(&self.range()).finish()
    }
}
