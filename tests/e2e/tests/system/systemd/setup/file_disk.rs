//! A file in a mount as the disk of a load. Each write is synced, so that it waits for the servers.

use spline_conformance::disk::{Answer, Disk, DiskProperties, Request};
use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::Path;

pub(super) struct FileDisk(File);

impl FileDisk {
    pub(super) fn open(path: &Path) -> anyhow::Result<Self> {
        Ok(Self(File::options().read(true).write(true).open(path)?))
    }

    fn execute(&self, request: Request) -> anyhow::Result<Answer> {
        let mut read = Vec::new();
        match request {
            Request::Read { offset, pieces } => {
                read.resize(pieces.iter().sum(), 0);
                self.0.read_exact_at(&mut read, offset)?;
            }
            Request::Write { offset, pieces } => self.0.write_all_at(&pieces.concat(), offset)?,
            Request::Flush => {}
            other => anyhow::bail!("a load does not make this request: {other:?}"),
        }
        Ok(Ok(read))
    }
}

impl Disk for FileDisk {
    fn properties(&self) -> DiskProperties {
        let size = self.0.metadata().map_or(0, |file| file.len());
        DiskProperties { size, block_size: 1, read_only: false, discards: false, zeroes: false }
    }

    fn queues(&self) -> usize {
        1
    }

    fn all(&mut self, requests: Vec<(usize, Request)>) -> anyhow::Result<Vec<Answer>> {
        let answers = requests.into_iter().map(|(_, request)| self.execute(request)).collect();
        self.0.sync_data()?;
        answers
    }
}
