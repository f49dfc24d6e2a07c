//! Hands a file over to the next process of the gateway, as an open descriptor. The lock belongs to
//! the open file, not to a process, so nobody else can lock the file in between.
//!
//! Called by `Engines` and by the file engine. Must not know the other process.

use super::{File, FileEngine};
use crate::engine::file::Files;
use crate::engine::{HandoverState, InheritedVolume, OpenError};
use rustix::fs::{OFlags, fcntl_getfl};
use std::path::Path;

impl Files {
    /// Serves a file that another process of this gateway has opened. It must be the same file as
    /// before, and its path must be below a root. Blocks.
    ///
    /// # Errors
    /// As [`Files::open`].
    pub(crate) fn adopt(
        &self,
        path: &Path,
        inherited: InheritedVolume,
    ) -> Result<FileEngine, OpenError> {
        let shown = path.display();
        let file = inherited.state.file.ok_or_else(|| {
            OpenError::Internal(format!("file was passed on without a descriptor: path={shown}"))
        })?;
        self.ensure_below_root(path)?;
        if fcntl_getfl(&file).is_ok_and(|flags| flags.contains(OFlags::PATH)) {
            return Err(OpenError::Held(format!(
                "file has just gone to another gateway: path={shown}"
            )));
        }
        let opened =
            self.lock_and_inspect(path, file, !inherited.read_only, Some(inherited.identity))?;
        match self.shared_file(path)?.filter(|_| !inherited.read_only) {
            Some(shared_file) => self.go_on(shared_file, opened, inherited.epoch),
            None => Ok(self.serve(path, opened)),
        }
    }
}

impl File {
    /// Returns the descriptor that holds the lock.
    pub(super) fn prepare_handover(&self) -> Result<HandoverState, OpenError> {
        let file = self.disk.buffered.try_clone().map_err(|error| {
            let path = self.path.display();
            OpenError::Internal(format!(
                "no file descriptor left to pass a file on: path={path} error={error}"
            ))
        })?;
        Ok(HandoverState { file: Some(file) })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::FileIo;
    use crate::engine::buffer::BufferPool;
    use crate::engine::{Engine, OpenOptions};
    use spline_types::Epoch;

    #[tokio::test]
    async fn a_file_is_passed_on_with_its_lock() {
        let dir = tempfile::tempdir().expect("temporary directory");
        let root = dir.path().canonicalize().expect("exists");
        let path = root.join("disk.img");
        std::fs::File::create(&path).expect("creates").set_len(1 << 20).expect("sizes");
        let files = || Files::new(vec![root.clone()], FileIo::Direct, BufferPool::new());
        let old = files().open(&path, &OpenOptions::default()).expect("opens");
        let inherited = |identity| {
            let state = old.file.prepare_handover().expect("passes");
            InheritedVolume { epoch: Epoch::new(0), identity, read_only: false, state }
        };
        let elsewhere = Files::new(vec!["/nowhere".into()], FileIo::Direct, BufferPool::new());
        let refused = elsewhere.adopt(&path, inherited(old.traits().identity)).map(drop);
        assert!(matches!(refused, Err(OpenError::NotFound(_))), "{refused:?}");
        let other = spline_link::Identity::new(1, 1).expect("an identity");
        let refused = files().adopt(&path, inherited(other)).map(drop);
        assert!(matches!(refused, Err(OpenError::Replaced(_))), "{refused:?}");

        let new = files().adopt(&path, inherited(old.traits().identity)).expect("adopts");
        assert!(old.release().await, "nothing runs");
        drop(old);
        let waiting = files().waiting(std::time::Duration::ZERO);
        let refused = waiting.open(&path, &OpenOptions::default()).map(drop);
        assert!(matches!(refused, Err(OpenError::Held(_))), "{refused:?}");
        new.close().await;
        let damaged = waiting.open(&path, &OpenOptions::default()).expect("is given back");
        damaged.file.disk.damage();
        assert!(!damaged.release().await, "what was lost must not look as if it were not");
    }
}
