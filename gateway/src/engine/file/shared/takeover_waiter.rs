//! A shared file while another gateway has it: not locked, not lent, and read past the page cache.
//!
//! Used by `Files` and the file engine. Must not disturb the holder.

use super::{KNOCK_EVERY, SharedFile, blocking};
use crate::engine::file::File;
use crate::engine::{EngineAnswer, OpenError};
use futures_util::FutureExt;
use rustix::fs::{Advice, fadvise};
use spline_file::PAGE_BYTES;
use spline_types::{BlockOp, BlockRequest, Epoch, Fault};
use std::sync::{Arc, Weak};

/// A file for which this gateway waits.
pub(in crate::engine::file) struct Waiting {
    shared_file: SharedFile,
    file: Weak<File>,
    since: Epoch,
}

impl SharedFile {
    /// Tells the holder that somebody waits. Returns the holder's epoch.
    pub(in crate::engine::file) fn knock(&self, since: Option<Epoch>) -> Result<Epoch, OpenError> {
        self.store.change(|record| match record {
            None => Err(OpenError::NotFound(format!(
                "no gateway keeps a record of the file: path={} record={}; give the source's \
                 gateway the same [[shared_files]] and reload it, or leave out --migrate if there \
                 is no source",
                self.path.display(),
                self.store.0.display()
            ))),
            Some(record) if since.is_some_and(|since| !record.may_wait(&self.me, since)) => {
                Err(self.over())
            }
            Some(record) => {
                record.knocks = record.knocks.wrapping_add(1);
                Ok(record.epoch)
            }
        })?
    }
}

impl Waiting {
    /// Begins to knock, and goes on as long as the file is open.
    pub(in crate::engine::file) fn begin(
        shared_file: SharedFile,
        file: &Arc<File>,
        since: Epoch,
    ) -> Arc<Self> {
        let waiting = Arc::new(Self { shared_file, file: Arc::downgrade(file), since });
        tokio::spawn(Arc::clone(&waiting).keep_knocking().boxed());
        waiting
    }

    async fn keep_knocking(self: Arc<Self>) {
        tokio::time::sleep(KNOCK_EVERY).await;
        while self.file.upgrade().is_some_and(|file| !file.running.is_closed()) {
            if let Err(error) = self.verify_ownership().await {
                tracing::warn!(%error, "export waits for a file that it can not take over now");
            }
            tokio::time::sleep(KNOCK_EVERY).await;
        }
    }

    /// Knocks, and loses the session if a third gateway has taken the file.
    pub(in crate::engine::file) async fn verify_ownership(
        self: &Arc<Self>,
    ) -> Result<(), OpenError> {
        let knocked = blocking(self, |this| this.shared_file.knock(Some(this.since))).await;
        let (Err(OpenError::Held(_)), Some(file)) = (&knocked, self.file.upgrade()) else {
            return knocked.map(drop);
        };
        file.running.close();
        file.status.send_modify(|status| status.lost = true);
        Ok(())
    }
}

impl File {
    /// Executes a request while another host writes the file. Blocks.
    pub(in crate::engine::file) fn execute_waiting(
        &self,
        request: BlockRequest,
    ) -> Result<EngineAnswer, Fault> {
        match request.op {
            BlockOp::Read => {}
            op if op.modifies() => return Err(Fault::ReadOnly),
            _ => return self.execute_blocking(request, &[]),
        }
        // Direct IO needs whole pages, at an address that is a multiple too.
        let range = request.range;
        let page = PAGE_BYTES as usize;
        let start = range.offset() - range.offset() % PAGE_BYTES;
        let length = (range.end().next_multiple_of(PAGE_BYTES) - start) as usize;
        let mut memory = vec![0; length + page];
        let at = memory.as_ptr().addr().wrapping_neg() % page;
        self.read_uncached(start, &mut memory[at..at + length])
            .map_err(|error| self.fault(&spline_file::DiskError::Failed { what: "read", error }))?;
        let from = at + (range.offset() - start) as usize;
        Ok(EngineAnswer::Data(vec![
            bytes::Bytes::from(memory).slice(from..from + range.length() as usize),
        ]))
    }

    /// The part after the end of the file reads as zeros.
    fn read_uncached(&self, start: u64, pages: &mut [u8]) -> Result<(), rustix::io::Errno> {
        if self.disk.direct.is_none() {
            fadvise(&self.disk.buffered, 0, None, Advice::DontNeed)?;
        }
        let file = self.disk.direct.as_ref().unwrap_or(&self.disk.buffered);
        let mut done = 0;
        // A part of a page is the end of the file.
        while done < pages.len() && (done as u64).is_multiple_of(PAGE_BYTES) {
            match rustix::io::retry_on_intr(|| {
                rustix::io::pread(file, &mut pages[done..], start + done as u64)
            })? {
                0 => break,
                count => done += count,
            }
        }
        pages[done..].fill(0);
        Ok(())
    }
}
