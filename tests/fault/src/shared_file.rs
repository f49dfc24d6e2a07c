//! The file that takes the place of a guest's disk in a file system, on a mount without FUSE.

use crate::file_client::{FileClient, new_inode};
use crate::retry;
use anyhow::{bail, ensure};
use spline_fileclient::{Call, HandleId, Reply, WaitFor};
use spline_files::{Create, FileType, IfExists, Ino, Query, Write};
use std::net::SocketAddr;

/// The open file `disk`, and its mount.
pub struct SharedFile {
    client: FileClient,
    handle: HandleId,
    ino: Ino,
}

impl SharedFile {
    /// Mounts a file system, and opens or creates the file.
    pub fn mount(mds: SocketAddr, name: &str) -> anyhow::Result<Self> {
        let mut client = retry("a mount", || FileClient::mount(mds, name))?;
        let file =
            Create { if_exists: IfExists::Open, ..new_inode(Ino::ROOT, "disk", FileType::Regular) };
        let ino = client.create(Call::CreateAndOpen(file))?;
        Ok(Self { handle: client.last_handle(), client, ino })
    }

    /// Does not wait for the commit, as `close` does not.
    pub fn write(&mut self, offset: u64, data: &[u8]) -> anyhow::Result<()> {
        ensure!(self.write_if_room(offset, data)?, "the file system has no space: offset={offset}");
        Ok(())
    }

    /// Likewise. Returns false if that is refused for want of space.
    pub fn write_if_room(&mut self, offset: u64, data: &[u8]) -> anyhow::Result<bool> {
        let Self { handle, ino, .. } = *self;
        let write =
            Write { ino, offset: Some(offset), clears_setuid: false, data: data.to_vec().into() };
        let call = Call::Write { handle, wait_for: WaitFor::Server, bypasses_pages: false, write };
        Ok(self.client.call_if_room(call)?.is_some())
    }

    /// Leaves the part of `data` alone that lies behind the end of the file.
    pub fn read(&mut self, offset: u64, data: &mut [u8]) -> anyhow::Result<()> {
        let query = Query::Read { ino: self.ino, offset, length: data.len().try_into()? };
        match self.client.call(Call::Query { handle: Some(self.handle), query })? {
            Reply::Bytes(bytes) => data[..bytes.len()].copy_from_slice(&bytes),
            reply => bail!("unexpected reply: {reply:?}"),
        }
        Ok(())
    }

    /// Unmounts, and waits until the client has ended.
    pub fn unmount(self) -> anyhow::Result<()> {
        self.client.unmount()
    }
}
