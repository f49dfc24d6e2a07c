//! The virtio-blk driver of a guest: the `blkio` crate of another project, connected to a
//! vhost-user socket.
//!
//! Called by conformance tests and the benchmark. Only this file dereferences pointers from
//! `blkio`. Must never know: which process serves the socket.

use anyhow::{Context, ensure};
use blkio::{Blkio, Blkioq, Completion, MemoryRegion, ReqFlags, iovec};
use spline_link::shared_memory::SharedMemory;
use std::fs::File;
use std::mem::MaybeUninit;
use std::os::fd::AsRawFd;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::time::Duration;

/// Answers that are read at once.
const BATCH: usize = 64;

/// Requested options.
#[derive(Clone, Copy, Debug)]
pub struct OpenOptions {
    /// Virtqueues.
    pub queues: usize,
    /// Descriptors in each queue; a power of two.
    pub queue_size: u16,
    /// Accept a device that refuses writes.
    pub read_only: bool,
    /// Bytes of memory for requests.
    pub memory: usize,
}

/// Properties that the device reports.
#[derive(Clone, Copy, Debug)]
pub struct DiskProperties {
    /// Size of the disk in bytes.
    pub size: u64,
    /// Its block size, bytes.
    pub block_size: u64,
    /// Longest piece of a request, bytes; 0: no limit.
    pub piece_max: usize,
    /// Most pieces of a request.
    pub pieces_max: usize,
    /// Longest discard, bytes; 0: not supported.
    pub discard_max: u64,
    /// Longest range for writing zeroes, bytes; 0: not supported.
    pub zeroes_max: u64,
    /// Number of virtqueues.
    pub queues: usize,
    /// Writes may be lost unless they are flushed.
    pub volatile: bool,
}

/// A buffer in the memory for requests, in the pieces that the device sees. Must outlive the
/// requests that use it.
#[derive(Debug)]
pub struct IoBuffer {
    pieces: Vec<iovec>,
}

/// An answered request.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Answer {
    /// The tag of the request.
    pub tag: usize,
    /// 0, or minus an error number.
    pub result: i32,
}

/// A disk, its queues and the shared memory.
pub struct VirtioDisk {
    // Before the device, because the queues must be dropped first.
    queues: Vec<Blkioq>,
    device: Blkio,
    region: MemoryRegion,
    /// The region's mapping, unless the device owns that.
    _sealed: Option<SharedMemory>,
    memory: File,
    properties: DiskProperties,
}

impl std::fmt::Debug for VirtioDisk {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("VirtioDisk").field("facts", &self.properties).finish_non_exhaustive()
    }
}

impl VirtioDisk {
    /// Connects, starts the queues and shares the memory.
    ///
    /// # Errors
    /// If the device or the driver refuses an option.
    pub fn open(socket: &Path, options: OpenOptions) -> anyhow::Result<Self> {
        Self::open_with(socket, options, None)
    }

    /// The same with memory that is sealed against shrinking, as QEMU's is.
    ///
    /// # Errors
    /// As there.
    pub fn open_sealed(socket: &Path, options: OpenOptions) -> anyhow::Result<Self> {
        Self::open_with(socket, options, Some(SharedMemory::create("guest", options.memory)?))
    }

    fn open_with(
        socket: &Path,
        options: OpenOptions,
        sealed: Option<SharedMemory>,
    ) -> anyhow::Result<Self> {
        let mut device = Blkio::new("virtio-blk-vhost-user")?;
        device.set_str("path", &socket.to_string_lossy())?;
        device.set_bool("read-only", options.read_only)?;
        device.connect().with_context(|| format!("connecting to {}", socket.display()))?;

        let bytes = |name: &str| device.get_u64(name);
        let count = |name: &str| device.get_i32(name).map(|value| value.max(0) as usize);
        let properties = DiskProperties {
            size: bytes("capacity")?,
            block_size: count("request-alignment")? as u64,
            piece_max: count("max-segment-len")?,
            pieces_max: count("max-segments")?,
            discard_max: bytes("max-discard-len")?,
            zeroes_max: bytes("max-write-zeroes-len")?,
            queues: count("max-queues")?,
            volatile: device.get_bool("flush-needed")?,
        };

        device.set_i32("num-queues", i32::try_from(options.queues)?)?;
        device.set_i32("queue-size", i32::from(options.queue_size))?;
        let queues = device.start()?.queues;

        let region = match &sealed {
            Some(memory) => {
                let (len, fd) = (memory.length(), memory.fd().as_raw_fd());
                let addr = memory.pointer(0, len).context("no memory")? as usize;
                MemoryRegion { addr, iova: 0, len, fd, fd_offset: 0, flags: 0 }
            }
            None => device.alloc_mem_region(options.memory)?,
        };
        device.map_mem_region(&region)?;
        // Open the same memory as a file.
        let memory =
            File::options().read(true).write(true).open(format!("/proc/self/fd/{}", region.fd))?;
        Ok(Self { queues, device, region, _sealed: sealed, memory, properties })
    }

    /// The properties that the device reported.
    pub fn properties(&self) -> DiskProperties {
        self.properties
    }

    /// The current size according to the device.
    ///
    /// # Errors
    /// If it does not answer.
    pub fn size_now(&self) -> anyhow::Result<u64> {
        Ok(self.device.get_u64("capacity")?)
    }

    /// Writes to the memory for requests.
    ///
    /// # Errors
    /// If the range exceeds it.
    pub fn fill(&self, at: usize, bytes: &[u8]) -> anyhow::Result<()> {
        Ok(self.memory.write_all_at(bytes, at as u64)?)
    }

    /// Reads from the memory for requests.
    ///
    /// # Errors
    /// If the range exceeds it.
    pub fn take(&self, at: usize, bytes: &mut [u8]) -> anyhow::Result<()> {
        Ok(self.memory.read_exact_at(bytes, at as u64)?)
    }

    /// The memory from `at` on, in pieces of these lengths. Pieces that are too long for the device
    /// are divided.
    ///
    /// # Errors
    /// If the range exceeds the memory.
    pub fn buffer(&self, at: usize, lengths: &[usize]) -> anyhow::Result<IoBuffer> {
        let end = at + lengths.iter().sum::<usize>();
        ensure!(end <= self.region.len, "outside the memory: end={end} memory={}", self.region.len);
        let piece_max =
            if self.properties.piece_max == 0 { usize::MAX } else { self.properties.piece_max };
        let mut pieces = Vec::new();
        let mut address = self.region.addr + at;
        for length in lengths {
            let mut left = *length;
            while left > 0 {
                let piece = left.min(piece_max);
                pieces.push(iovec { iov_base: address as *mut _, iov_len: piece });
                (address, left) = (address + piece, left - piece);
            }
        }
        Ok(IoBuffer { pieces })
    }

    /// Reads from `offset` into a slot.
    pub fn read(&mut self, queue: usize, offset: u64, buffer: &IoBuffer, tag: usize) {
        let (pieces, count) = (buffer.pieces.as_ptr(), buffer.pieces.len() as u32);
        self.queues[queue].readv(offset, pieces, count, tag, ReqFlags::empty());
    }

    /// Writes a slot to `offset`.
    pub fn write(&mut self, queue: usize, offset: u64, buffer: &IoBuffer, tag: usize) {
        let (pieces, count) = (buffer.pieces.as_ptr(), buffer.pieces.len() as u32);
        self.queues[queue].writev(offset, pieces, count, tag, ReqFlags::empty());
    }

    /// Makes all answered writes durable.
    pub fn flush(&mut self, queue: usize, tag: usize) {
        self.queues[queue].flush(tag, ReqFlags::empty());
    }

    /// Discards a range.
    pub fn discard(&mut self, queue: usize, (offset, length): (u64, u64), tag: usize) {
        self.queues[queue].discard(offset, length, tag, ReqFlags::empty());
    }

    /// Writes zeros to a range. With `unmap`, its space may be freed.
    pub fn zero(&mut self, queue: usize, (offset, length): (u64, u64), unmap: bool, tag: usize) {
        let flags = if unmap { ReqFlags::empty() } else { ReqFlags::NO_UNMAP };
        self.queues[queue].write_zeroes(offset, length, tag, flags);
    }

    /// Notifies the device of new requests, waits for at least `least` answers, and adds them to
    /// `out`.
    ///
    /// # Errors
    /// If they do not arrive within `limit`.
    pub fn reap(
        &mut self,
        queue: usize,
        least: usize,
        mut limit: Duration,
        out: &mut Vec<Answer>,
    ) -> anyhow::Result<()> {
        let mut completions = [const { MaybeUninit::<Completion>::uninit() }; BATCH];
        let least = least.min(BATCH);
        let count = self.queues[queue]
            .do_io(&mut completions, least, Some(&mut limit), None)
            .with_context(|| format!("waiting for answers: queue={queue} least={least}"))?;
        for completion in &completions[..count] {
            // SAFETY: `do_io` returns how many completions it has written, starting with the first.
            let completion = unsafe { completion.assume_init_ref() };
            out.push(Answer { tag: completion.user_data, result: completion.ret });
        }
        Ok(())
    }
}
