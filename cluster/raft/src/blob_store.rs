//! Large data of commands that lies outside of the log. The user stores it where it will stay, so it is written only once.
//!
//! The log calls [`Annex`] when it writes an entry, and [`Bulk`] when it reads one back. Both are the user's. Must not know:
//! where the data lies, what a command means.
//!
//! *data_before_record*: a record names bulk only after the bulk is durable, so a torn bulk has no name. As long as the log
//! has the entry, the bulk must not change: a leader that has just started may have to send an entry that it can not apply
//! yet. The log's name for it ends when the record that ends the entry is durable. Earlier, a crash could bring the entry
//! back.

use std::any::Any;
use std::fmt;
use std::io;
use std::ops::Range;
use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use futures_util::future::BoxFuture;

use crate::command::LogCommand;

/// Stores the large data of commands.
pub trait Annex: Send + Sync + 'static {
    /// Returns the part of the command's payload that may lie outside of the log; `None` if it is too small. Decides by the
    /// command alone.
    fn bulk(&self, command: &LogCommand) -> Option<Range<usize>>;

    /// Stores these parts of some commands' payloads, and returns when they are durable. Returns `None` for those that must
    /// stay in the log, for example because there is no room. Several calls run at the same time.
    fn place<'a>(
        &'a self,
        parts: &'a [(&LogCommand, Range<usize>)],
    ) -> BoxFuture<'a, Vec<Option<Arc<dyn Bulk>>>>;

    /// Finds what a log has named since before the start. `token` is that of [`Bulk::token`].
    fn claim(&self, token: &[u8]) -> Arc<dyn Bulk>;
}

/// Stored data. It stays as it is until [`Bulk::end`] was called and nobody holds it any more.
pub trait Bulk: Any + Send + Sync {
    /// What the log writes to find the data again (at most 64 KiB).
    fn token(&self) -> Bytes;

    /// Reads the data. Blocks.
    ///
    /// # Errors
    /// `InvalidData` if it is not what was stored.
    fn read(&self) -> io::Result<Bytes>;

    /// Whether the place where the data was stored still exists. Does not read the data.
    fn is_there(&self) -> bool;

    /// The log does not need the data any more.
    fn end(&self);
}

/// Where a command's bulk lies. All copies of a command share it. It is known once the command is durable in this host's log.
#[derive(Clone, Default)]
pub struct Apart(Option<Arc<Cell>>);

struct Cell {
    /// The part of the payload.
    range: Range<usize>,
    /// Read from the log at the start; empty for new entries.
    token: Bytes,
    /// `None` if the payload is in the log after all.
    bulk: OnceLock<Option<Arc<dyn Bulk>>>,
}

impl Apart {
    /// All of the payload is in the log.
    pub(crate) const NOWHERE: Apart = Apart(None);

    /// A command whose payload may lie outside of the log, except for what is not in `range`.
    pub(crate) fn new(range: Range<usize>) -> Apart {
        Apart::found(range, Bytes::new())
    }

    /// A command that was found in the log.
    pub(crate) fn found(range: Range<usize>, token: Bytes) -> Apart {
        Apart(Some(Arc::new(Cell { range, token, bulk: OnceLock::new() })))
    }

    /// Returns which part of the payload lies outside of the log, and where. `None` if it is all in the log, or not yet known.
    pub fn get(&self) -> Option<(&Range<usize>, &Arc<dyn Bulk>)> {
        let cell = self.0.as_ref()?;
        Some((&cell.range, cell.bulk.get()?.as_ref()?))
    }

    /// Returns the part that may lie outside of the log.
    pub(crate) fn range(&self) -> Option<&Range<usize>> {
        self.0.as_ref().map(|cell| &cell.range)
    }

    /// Notes where the bulk lies, or that it stays in the log.
    pub(crate) fn settle(&self, bulk: Option<Arc<dyn Bulk>>) {
        if let Some(cell) = &self.0 {
            // It is stored once.
            let _ = cell.bulk.set(bulk);
        }
    }

    /// Whether it is known where all of the payload lies.
    pub(crate) fn is_settled(&self) -> bool {
        self.0.as_ref().is_none_or(|cell| cell.bulk.get().is_some())
    }

    /// Finds the bulk of a command that was found in the log.
    pub(crate) fn claim(&self, annex: &dyn Annex) {
        if let Some(cell) = self.0.as_ref().filter(|cell| !cell.token.is_empty()) {
            cell.bulk.get_or_init(|| Some(annex.claim(&cell.token)));
        }
    }

    /// Ends the log's name for the bulk.
    pub(crate) fn end(&self) {
        if let Some((_, bulk)) = self.get() {
            bulk.end();
        }
    }

    /// Bytes outside of the log.
    pub(crate) fn bytes(&self) -> u64 {
        self.get().map_or(0, |(range, _)| range.len() as u64)
    }
}

/// Where the data lies makes no difference to a command.
impl PartialEq for Apart {
    fn eq(&self, _: &Apart) -> bool {
        true
    }
}

impl Eq for Apart {}

impl fmt::Debug for Apart {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Apart").field(&self.range()).finish()
    }
}
