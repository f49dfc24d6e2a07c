//! Writes to a disk that nobody else writes to, so that it shows if it hangs.

use crate::{ALIGNMENT, AlignedBuffer, DiskQueue};
use std::fs::File;
use std::io;
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

/// How often the probe looks, and how long the disk must have been without a write.
const PERIOD: Duration = Duration::from_secs(2);

/// A file of one block, without a name.
pub struct Probe(Arc<File>);

impl Probe {
    /// Makes the file on the disk of `dir`. Blocks.
    ///
    /// # Errors
    /// If the file system has no room, or no files without names.
    pub fn new(dir: &Path) -> io::Result<Self> {
        let open = |flags| {
            File::options().read(true).write(true).mode(0o600).custom_flags(flags).open(dir)
        };
        let file = open(libc::O_TMPFILE | libc::O_DIRECT).or_else(|_| open(libc::O_TMPFILE))?;
        Ok(Self(Arc::new(file)))
    }

    /// Never returns. On another thread than that of `queue`, it also shows when that thread stands
    /// still.
    pub async fn run(self, queue: DiskQueue) {
        let block = AlignedBuffer::zeroed(ALIGNMENT).freeze();
        loop {
            tokio::time::sleep(PERIOD).await;
            if queue.is_unwritten_for(PERIOD) {
                // Only its time counts. Errors are left to those who have data to lose.
                let _ = queue.write_durable(&self.0, 0, block.clone()).await;
            }
        }
    }
}
