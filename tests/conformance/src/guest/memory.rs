//! A guest's memory: an anonymous file, which the device maps and the tests read and write.

use anyhow::{Context, ensure};
use rustix::fs::MemfdFlags;
use std::fs::File;
use std::os::fd::AsRawFd;
use std::os::unix::fs::FileExt;
use vhost::VhostUserMemoryRegionInfo;

/// Size of the memory in bytes.
pub const BYTES: u64 = 16 << 20;
/// Start of the memory for the guest. Far from the front-end's address, so that a mix-up is
/// noticed.
pub const GUEST: u64 = 0x4000_0000;
/// Start of the memory for the front-end.
pub const USER: u64 = 0x7f12_0000_0000;
/// The rings are below this offset.
const BUFFERS: u64 = 4 << 20;

/// The memory.
#[derive(Debug)]
pub struct Memory {
    /// The file.
    pub file: File,
    next: u64,
}

impl Memory {
    /// Empty memory.
    ///
    /// # Errors
    /// Those of the system.
    pub fn new() -> anyhow::Result<Self> {
        let file: File = rustix::fs::memfd_create("guest", MemfdFlags::CLOEXEC)?.into();
        file.set_len(BYTES)?;
        Ok(Self { file, next: BUFFERS })
    }

    /// The description of this memory for the device.
    pub fn region(&self) -> VhostUserMemoryRegionInfo {
        VhostUserMemoryRegionInfo {
            guest_phys_addr: GUEST,
            memory_size: BYTES,
            userspace_addr: USER,
            mmap_offset: 0,
            mmap_handle: self.file.as_raw_fd(),
        }
    }

    /// Converts a guest address to an address of the front-end.
    pub fn user(&self, address: u64) -> u64 {
        address - GUEST + USER
    }

    /// Allocates a place for a buffer. A place is reused only after all others.
    ///
    /// # Errors
    /// If the buffer is larger than the whole area.
    pub fn take(&mut self, bytes: u64) -> anyhow::Result<u64> {
        ensure!(bytes <= BYTES - BUFFERS, "no guest has that much memory: bytes={bytes}");
        if self.next + bytes > BYTES {
            self.next = BUFFERS;
        }
        let at = self.next;
        // An odd distance, so that nothing is aligned by accident.
        self.next += bytes + 17;
        Ok(GUEST + at)
    }

    /// Writes bytes at a guest address.
    ///
    /// # Errors
    /// If the range is outside the memory.
    pub fn write(&self, address: u64, bytes: &[u8]) -> anyhow::Result<()> {
        let at = address.checked_sub(GUEST).context("not an address of the guest")?;
        ensure!(
            at + bytes.len() as u64 <= BYTES,
            "outside the guest's memory: address={address:#x}"
        );
        Ok(self.file.write_all_at(bytes, at)?)
    }

    /// Reads bytes from a guest address.
    ///
    /// # Errors
    /// If the range is outside the memory.
    pub fn read(&self, address: u64, bytes: usize) -> anyhow::Result<Vec<u8>> {
        let at = address.checked_sub(GUEST).context("not an address of the guest")?;
        let mut out = vec![0; bytes];
        self.file.read_exact_at(&mut out, at)?;
        Ok(out)
    }

    /// Reads a number from a guest address.
    ///
    /// # Errors
    /// If it is outside the memory.
    pub fn u16(&self, address: u64) -> anyhow::Result<u16> {
        let bytes = self.read(address, 2)?;
        Ok(u16::from_le_bytes([bytes[0], bytes[1]]))
    }
}
