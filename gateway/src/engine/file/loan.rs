//! Lends a file: makes the descriptors that a nebd receives.
//!
//! Called by the file engine. Must not know the borrower.

use super::File;
use super::descriptor::reopen;
use crate::engine::OpenError;
use rustix::fs::OFlags;
use rustix::io::Errno;
use rustix::pipe::{PipeFlags, pipe_with};
use spline_link::Loan;

impl File {
    /// Makes the descriptors for one borrower. A borrower that writes shares the open file that
    /// holds the lock, so that the file stays locked as long as either side has it. Syncs use an
    /// open file of their own, because the kernel reports lost data once to each open file. Blocks.
    pub(super) fn lend(&self, writes: bool) -> Result<Loan, OpenError> {
        if self.disk.is_damaged() {
            return Err(OpenError::Internal(spline_file::DiskError::Damaged.to_string()));
        }

        // A closed engine may have dropped its lock.
        let _running = self.running.token();
        if self.running.is_closed() {
            return Err(OpenError::Unavailable(format!(
                "file is being closed: path={}",
                self.path.display()
            )));
        }

        let lent = || -> Result<Loan, Errno> {
            let file = &self.disk.buffered;
            let access = if writes { OFlags::RDWR } else { OFlags::RDONLY };
            let buffered = if writes {
                rustix::io::fcntl_dupfd_cloexec(file, 0)?
            } else {
                reopen(file, access)?
            };
            let direct = self
                .disk
                .direct
                .as_ref()
                .map(|_| reopen(file, access | OFlags::DIRECT))
                .transpose()?;
            let (watch, alive) = pipe_with(PipeFlags::CLOEXEC)?;
            Ok(Loan { watch, alive, buffered, syncs: reopen(file, OFlags::RDONLY)?, direct })
        };

        lent().map_err(|error| {
            OpenError::Unavailable(format!(
                "can not lend a file: path={} error={error}",
                self.path.display()
            ))
        })
    }
}
