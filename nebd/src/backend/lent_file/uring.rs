//! An io_uring that can do nothing but read, write and sync files that are registered with it.
//!
//! Made by [`resources`](crate::frontend::resources) before this process confines itself, because
//! none can be made afterwards. The kernel enforces the limits
//! ([io_uring_register(2)](https://man7.org/linux/man-pages/man2/io_uring_register.2.html),
//! IORING_REGISTER_RESTRICTIONS), so that they hold even for a guest that has taken over this
//! process. Used by [`lent_file`](super).

use super::requests::Operation;
use crate::sys::uring::REGISTER_LEFT;
use io_uring::register::Restriction;
use io_uring::squeue::Flags;
use io_uring::{IoUring, Probe, opcode, squeue, types};
use rustix::io::Errno;
use spline_file::{Disk, PIECES_MAX, write_flags};
use spline_types::BlockOp;
use std::io;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, RawFd};
use std::time::Duration;

/// Entries of the submission queue. More requests take a second system call.
const SUBMISSIONS: u32 = 128;
/// Entries of the completion queue: as many as one thread may have requests under way.
const COMPLETIONS: u32 = 1024;
/// Pause before another attempt when the kernel is short of memory.
const PAUSE: Duration = Duration::from_millis(1);

/// The index of each descriptor in the ring's table of files.
const BUFFERED: u32 = 0;
const DIRECT: u32 = 1;
const SYNCS: u32 = 2;
/// A table without files. The last index is for the pipe, which the kernel closes when no operation
/// is running any more.
const EMPTY: [RawFd; 4] = [-1; 4];

/// The ring.
pub struct Ring {
    ring: IoUring,
    is_on: bool,
    /// Indexes that were queued and that the kernel has not taken, oldest first.
    queued: Vec<u32>,
    /// The kernel accepts nothing more.
    is_broken: bool,
}

impl std::fmt::Debug for Ring {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Ring").field("is_on", &self.is_on).finish_non_exhaustive()
    }
}

impl AsFd for Ring {
    fn as_fd(&self) -> BorrowedFd<'_> {
        // SAFETY: the ring owns its descriptor, and keeps it for as long as it is borrowed.
        unsafe { BorrowedFd::borrow_raw(self.ring.as_raw_fd()) }
    }
}

impl Ring {
    /// A ring that is not enabled yet.
    ///
    /// # Errors
    /// If the kernel has no io_uring, one that is too old, or forbids it.
    pub fn prepare() -> io::Result<Self> {
        let mut builder = IoUring::builder();
        builder.setup_r_disabled().setup_cqsize(COMPLETIONS);
        let old = builder.clone();
        // Completions wait until the submitting thread next enters the kernel, instead of
        // interrupting it.
        builder.setup_coop_taskrun().setup_single_issuer();
        let ring = builder.build(SUBMISSIONS).or_else(|_| old.build(SUBMISSIONS))?;

        let mut probe = Probe::new();
        ring.submitter().register_probe(&mut probe)?;
        let needed = [
            opcode::Read::CODE,
            opcode::Write::CODE,
            opcode::Readv::CODE,
            opcode::Writev::CODE,
            opcode::Fsync::CODE,
        ];
        // With this feature (Linux 5.5) lists of pieces need not outlive their submission.
        if !ring.params().is_feature_submit_stable()
            || !needed.iter().all(|code| probe.is_supported(*code))
        {
            return Err(io::ErrorKind::Unsupported.into());
        }

        ring.submitter().register_files(&EMPTY)?;
        let left = REGISTER_LEFT.map(Restriction::register_op);
        let mut allowed: Vec<_> = needed.map(Restriction::sqe_op).into_iter().chain(left).collect();
        allowed.push(Restriction::sqe_flags_required(Flags::FIXED_FILE.bits()));
        ring.submitter().register_restrictions(&mut allowed)?;
        Ok(Self { ring, is_on: false, queued: Vec::new(), is_broken: false })
    }

    /// Registers a file, and the pipe that must stay open while an operation is running.
    pub(super) fn attach(&mut self, disk: &Disk, alive: BorrowedFd<'_>) -> io::Result<()> {
        if !self.is_on {
            self.ring.submitter().register_enable_rings()?;
            self.is_on = true;
        }
        let direct = disk.direct.as_ref().map_or(-1, AsRawFd::as_raw_fd);
        let table = [disk.buffered.as_raw_fd(), direct, disk.syncs.as_raw_fd(), alive.as_raw_fd()];
        self.ring.submitter().register_files_update(0, &table).map(drop)
    }

    /// Forgets the file.
    pub(super) fn detach(&mut self) {
        if let Err(error) = self.ring.submitter().register_files_update(0, &EMPTY) {
            tracing::error!(%error, "io_uring did not release a file that was given back");
        }
    }

    /// Whether the kernel has accepted everything so far.
    pub(super) fn takes_more(&self) -> bool {
        !self.is_broken
    }

    /// Queues a read, write or flush.
    ///
    /// # Safety
    /// The operation's memory must stay mapped, and its list of pieces in place, until the
    /// operation has ended.
    pub(super) unsafe fn push<K>(&mut self, index: u32, operation: &Operation<K>, direct: bool) {
        let entry = entry(operation, direct).user_data(index.into());
        self.queued.push(index);
        // SAFETY: the caller's promise.
        while !self.is_broken && unsafe { self.ring.submission().push(&entry) }.is_err() {
            if self.enter().is_err() {
                // Told by `submit`.
                self.is_broken = true;
            }
        }
    }

    /// Submits the queued operations.
    ///
    /// # Errors
    /// If the kernel accepts nothing more, now and later. [`unsent`](Self::unsent) returns the
    /// operations that it has not taken.
    pub(super) fn submit(&mut self) -> io::Result<()> {
        if self.queued.is_empty() {
            return Ok(());
        }
        let entered =
            if self.is_broken { Err(io::ErrorKind::BrokenPipe.into()) } else { self.enter() };
        self.is_broken |= entered.is_err();
        entered
    }

    fn enter(&mut self) -> io::Result<()> {
        while !self.ring.submission().is_empty() {
            match self.ring.submit() {
                Ok(count) => drop(self.queued.drain(..count)),
                Err(error) => match error.raw_os_error().map(Errno::from_raw_os_error) {
                    Some(Errno::INTR) => {}
                    Some(Errno::BUSY | Errno::AGAIN | Errno::NOMEM) => std::thread::sleep(PAUSE),
                    _ => return Err(error),
                },
            }
        }
        Ok(())
    }

    /// Removes and returns the queued operations that the kernel has not taken.
    pub(super) fn unsent(&mut self) -> Vec<u32> {
        std::mem::take(&mut self.queued)
    }

    /// Whether any operation has ended.
    pub(super) fn has_completions(&mut self) -> bool {
        !self.ring.completion().is_empty()
    }

    /// Indexes whose operations have ended, with the kernel's results.
    pub(super) fn completions(&mut self) -> impl Iterator<Item = (u32, i32)> + '_ {
        self.ring.completion().map(|entry| (entry.user_data() as u32, entry.result()))
    }
}

fn entry<K>(operation: &Operation<K>, direct: bool) -> squeue::Entry {
    let request = &operation.request;
    let pieces = &operation.pieces;
    let fd = types::Fixed(if direct { DIRECT } else { BUFFERED });
    let at = request.range.offset();
    let flags = write_flags(request.fua);
    // If there are more pieces, a thread executes the request again.
    let count = pieces.len().min(PIECES_MAX) as u32;
    match (request.op, pieces.as_slice()) {
        (BlockOp::Read, [piece]) => {
            opcode::Read::new(fd, piece.start, piece.length as u32).offset(at).build()
        }
        (BlockOp::Read, pieces) => {
            opcode::Readv::new(fd, pieces.as_ptr().cast(), count).offset(at).build()
        }
        (BlockOp::Write, [piece]) => opcode::Write::new(fd, piece.start, piece.length as u32)
            .offset(at)
            .rw_flags(flags)
            .build(),
        (BlockOp::Write, pieces) => opcode::Writev::new(fd, pieces.as_ptr().cast(), count)
            .offset(at)
            .rw_flags(flags)
            .build(),
        _ => opcode::Fsync::new(types::Fixed(SYNCS)).flags(types::FsyncFlags::DATASYNC).build(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The kernel's answer to an operation.
    fn answer(ring: &mut Ring, entry: &squeue::Entry) -> i32 {
        // SAFETY: what the operations here point to is static, or nothing.
        unsafe { ring.ring.submission().push(entry) }.expect("has room");
        // An operation that the kernel does not accept at all ends with a completion too.
        let _ = ring.ring.submit_and_wait(1);
        ring.ring.completion().next().expect("is answered").result()
    }

    #[test]
    fn a_ring_reads_registered_files_and_can_do_nothing_else() {
        let mut ring = match Ring::prepare() {
            Ok(ring) => ring,
            Err(error) => return eprintln!("no io_uring here: {error}"),
        };
        let file = || tempfile::tempfile().expect("creates");
        let secret = file();
        let (_, alive) = std::io::pipe().expect("a pipe");
        let disk = Disk::new(file().into(), None, file().into()).expect("a disk");
        ring.attach(&disk, alive.as_fd()).expect("takes a file");

        let nothing = std::ptr::null_mut();
        assert_eq!(
            answer(&mut ring, &opcode::Read::new(types::Fixed(BUFFERED), nothing, 0).build()),
            0
        );

        let refused = -libc::EACCES;
        let unregistered = types::Fd(secret.as_raw_fd());
        assert_eq!(
            answer(&mut ring, &opcode::Read::new(unregistered, nothing, 0).build()),
            refused
        );
        let path = c"/etc/passwd".as_ptr();
        let open = opcode::OpenAt::new(types::Fd(libc::AT_FDCWD), path).build();
        assert_eq!(answer(&mut ring, &open), refused);
        let socket = opcode::Socket::new(libc::AF_INET, libc::SOCK_STREAM, 0).build();
        assert_eq!(answer(&mut ring, &socket), refused);
        let connect = opcode::Connect::new(types::Fixed(BUFFERED), std::ptr::null(), 0).build();
        assert_eq!(answer(&mut ring, &connect), refused);

        // Nor can the limits be lifted, or another kind of thing be registered.
        assert!(ring.ring.submitter().register_restrictions(&mut []).is_err());
        assert!(ring.ring.submitter().register_personality().is_err());
        assert!(ring.ring.submitter().unregister_files().is_err());
    }
}
