//! The files of the slabs: which are open, and whether the disk has lost data.
//!
//! Called by [`crate::store::slot_io`]. Must not know: which slots are free.

use super::Slabs;
use crate::store::StoreError;
use crate::store::slab::Slab;
use spline_process::resource_shortage::Shortage;
use std::collections::VecDeque;
use std::fs::File;
use std::io;
use std::sync::{Arc, MutexGuard};

impl Slabs {
    /// Returns the open file of a slab. Chunks' own files of an older version are closed again when
    /// there are too many.
    ///
    /// # Errors
    /// `Short`; `Io`.
    pub async fn file(self: &Arc<Self>, slab: &Arc<Slab>) -> io::Result<Arc<File>> {
        if let Some(file) = slab.file() {
            return Ok(file);
        }
        let slabs = Arc::clone(self);
        let slab = Arc::clone(slab);
        tokio::task::spawn_blocking(move || slabs.open_file(&slab)).await?
    }

    /// As [`Slabs::file`]. Blocks.
    ///
    /// # Errors
    /// If it can not be opened.
    pub fn open_file(&self, slab: &Arc<Slab>) -> io::Result<Arc<File>> {
        if let Some(file) = slab.file() {
            return Ok(file);
        }
        let file = match slab.reopen() {
            Err(error) if Shortage::of(&error) == Some(Shortage::OpenFiles) => {
                self.close_some();
                slab.reopen()?
            }
            file => file?,
        };

        let mut opened = self.opened();
        opened.push_back(Arc::clone(slab));
        let surplus = opened.len().saturating_sub(self.files);
        opened.drain(..surplus).for_each(|oldest| oldest.close());
        Ok(file)
    }

    /// Closes files because the process may open no more.
    pub fn close_some(&self) {
        let mut opened = self.opened();
        let half = opened.len().div_ceil(2);
        opened.drain(..half).for_each(|oldest| oldest.close());
    }

    fn opened(&self) -> MutexGuard<'_, VecDeque<Arc<Slab>>> {
        self.opened.lock().expect("no panic under the lock")
    }

    /// Notes that data which was acknowledged may not have reached the disk. The server must then
    /// stop.
    pub fn fail(&self, error: &StoreError) {
        if self.ensure_sound().is_ok() {
            tracing::error!(
                %error, dir = %self.dir.display(), "the disk has lost data, this server stops"
            );
            self.failed.send_replace(Some(error.to_string()));
        }
    }

    /// Checks that [`Slabs::fail`] was not called.
    ///
    /// # Errors
    /// Its reason.
    pub fn ensure_sound(&self) -> io::Result<()> {
        self.failed.borrow().as_ref().map_or(Ok(()), |why| {
            Err(io::Error::other(format!("a slab could not be synced: {why}")))
        })
    }

    /// Waits until the disk has lost data, and returns the reason.
    pub async fn failed(&self) -> String {
        let mut failed = self.failed.subscribe();
        let cause = failed.wait_for(Option::is_some).await;
        cause.ok().and_then(|cause| cause.clone()).unwrap_or_default()
    }
}
