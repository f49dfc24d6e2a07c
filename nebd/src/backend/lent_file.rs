//! A local file that the gateway has lent. This thread reads and writes it directly, with or
//! without a gateway.
//!
//! Used by the event loop and by vhost workers; each has its own. [`uring`] is the fast way to the
//! disk. [`threads`] do what io_uring cannot, and everything if the kernel does not offer io_uring.
//! Must not know: NBD, virtio, sockets.
//!
//! `no_late_duplicate`: requests that use the same pages run one after the other if one of them
//! changes the pages. A disconnected NBD client may leave a write under way; the next client's
//! write to the same place must come after it. The page cache works on whole pages, so a small
//! write through it could restore old bytes if it ran together with a direct write to the same
//! page. `complete_once`: a request ends once. `bounded`: by the in-flight table, which holds the
//! same requests.

mod requests;
#[cfg(test)]
mod tests;
mod threads;
pub(crate) mod uring;

use crate::sys::poller::Poller;
use requests::{Operation, Operations};
use rustix::event::epoll::EventFlags;
use rustix::fs::OFlags;
use rustix::io::Errno;
use spline_file::{Disk, DiskError, RawPiece, Transfer, is_full};
use spline_link::{Loan, LoanProof};
use spline_types::{BlockOp, BlockRequest, ByteRange, Fault, RequestId};
use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::sync::Arc;
use threads::{Job, Threads};
use uring::Ring;

/// Requests that are submitted together. The disk starts on the first of a burst while the others
/// are prepared.
const BURST: usize = 8;
/// Bytes after which completions are looked for. Data from the page cache is copied at once, and
/// should be passed on while it is still in the processor's cache.
const BURST_BYTES: u64 = 1 << 20;
/// Longest write that this thread may copy into the page cache itself. A longer copy could hold up
/// other requests when the disk does not keep up.
const COPIED_MAX: u64 = 64 << 10;
/// Most such writes that this thread copies together, if nothing else is under way. Waking another
/// thread would take longer. More writes are worth it: this thread can then receive requests and
/// send replies meanwhile.
const COPIED_TOGETHER: usize = 4;

/// The end of a request.
#[derive(Debug)]
pub struct Ended {
    /// The request.
    pub id: RequestId,
    /// The result of the request, or the fault for the guest.
    pub result: Result<Transfer, Fault>,
}

/// The file, and the pipe that tells gateways whether requests may still be running ([`Loan`]).
#[derive(Debug)]
struct File {
    disk: Disk,
    watch: OwnedFd,
    _alive: OwnedFd,
}

/// One thread's access to the lent file, if there is one. `K` keeps the memory of a request mapped.
#[derive(Debug)]
pub struct LentFile<K> {
    volume: String,
    ring: Option<Ring>,
    threads: Threads,
    file: Option<Arc<File>>,
    operations: Operations<K>,
    /// Number of requests that other threads execute.
    helped: usize,
    damage_told: bool,
    /// The flush that runs, and other flushes that end with it. Only one runs at a time, because
    /// the kernel reports lost data to only one of them.
    syncing: Option<(u32, Vec<u32>)>,
    /// Flushes that came after that one had begun.
    late: Vec<u32>,
    /// Kept for its memory.
    answers: Vec<(u32, i32)>,
    /// Number and bytes of requests that were not submitted yet.
    begun: (usize, u64),
    /// Short writes through the page cache that were not submitted yet.
    short: Vec<u32>,
    /// Requests that ended without the kernel.
    ended: Vec<Ended>,
}

impl<K> LentFile<K> {
    /// Without a file. `ring` was made before this process confined itself; `None` if io_uring is
    /// not available.
    ///
    /// # Errors
    /// If there is no descriptor left.
    pub fn new(
        volume: String,
        ring: Option<Ring>,
        poller: &Poller,
        token: u64,
    ) -> io::Result<Self> {
        let threads = Threads::new()?;
        // Edge-triggered: completions are looked for in every iteration, so events only need to
        // wake the thread.
        let flags = EventFlags::IN | EventFlags::ET;
        poller.add(threads.doorbell(), token, flags)?;
        if let Some(ring) = &ring {
            poller.add(ring.as_fd(), token, flags)?;
        }
        Ok(Self {
            volume,
            ring,
            threads,
            file: None,
            operations: Operations::default(),
            helped: 0,
            damage_told: false,
            syncing: None,
            late: Vec::new(),
            answers: Vec::new(),
            begun: (0, 0),
            short: Vec::new(),
            ended: Vec::new(),
        })
    }

    /// Whether this thread has a file.
    pub fn is_there(&self) -> bool {
        self.file.is_some()
    }

    /// Whether a sync of the file has failed.
    pub fn is_damaged(&self) -> bool {
        self.file.as_ref().is_some_and(|file| file.disk.is_damaged())
    }

    /// Whether a sync has failed since the last call. Returns true once for each file.
    pub fn has_new_sync_failure(&mut self) -> bool {
        self.is_damaged() && !std::mem::replace(&mut self.damage_told, true)
    }

    /// Takes a file over from the gateway.
    ///
    /// # Errors
    /// If the descriptors are not a file's, or the kernel refuses.
    pub fn take(&mut self, loan: Loan) -> io::Result<()> {
        let Loan { watch, alive, buffered, syncs, direct } = loan;
        let disk = Disk::new(buffered, direct, syncs)?;
        if let Some(ring) = &mut self.ring
            && let Err(error) = ring.attach(&disk, alive.as_fd())
        {
            tracing::warn!(
                volume = %self.volume, %error, "io_uring refuses the file, threads serve it"
            );
            self.ring = None;
        }
        let ring = self.ring.is_some();
        let direct = disk.direct.is_some();
        tracing::info!(
            volume = %self.volume, ring, direct, "nebd reads and writes the volume's file directly"
        );
        self.damage_told = false;
        self.file = Some(Arc::new(File { disk, watch, _alive: alive }));
        Ok(())
    }

    /// What the next gateway needs to recognise the file.
    ///
    /// # Errors
    /// If there is no descriptor left.
    pub fn shown(&self) -> io::Result<Option<LoanProof>> {
        let Some(file) = &self.file else { return Ok(None) };
        let access = rustix::fs::fcntl_getfl(&file.disk.buffered)? & OFlags::ACCMODE;
        let writes = access == OFlags::RDWR;
        let buffered = writes.then(|| file.disk.buffered.try_clone()).transpose()?;
        Ok(Some(LoanProof { watch: file.watch.try_clone()?, buffered }))
    }

    /// Closes the file. No request may be under way.
    pub fn give_back(&mut self) {
        debug_assert!(self.is_idle());
        if let Some(ring) = &mut self.ring {
            ring.detach();
        }
        self.file = None;
    }

    /// Whether no request is under way.
    pub fn is_idle(&self) -> bool {
        self.operations.count() == 0 && self.ended.is_empty()
    }

    /// Whether a request can begin now. If not, it must wait for another one that uses the same
    /// pages.
    pub fn may_begin(&self, request: &BlockRequest) -> bool {
        self.operations.may_take(request.op, request.range)
    }

    /// The file, if a read can take all its data from the page cache.
    pub fn cached(&self, range: ByteRange) -> Option<BorrowedFd<'_>> {
        self.file.as_ref()?.disk.cached(range)
    }

    /// Begins a request for which [`may_begin`](Self::may_begin) is true. `pieces` is its memory,
    /// as long as the range of a read or write; `keep` keeps that memory mapped.
    /// [`submit`](Self::submit) starts the request. Returns false if completions should be taken
    /// before more requests begin.
    pub fn begin(
        &mut self,
        request: &BlockRequest,
        pieces: impl IntoIterator<Item = RawPiece>,
        keep: K,
    ) -> bool {
        self.prepare(request, pieces, keep);
        self.begun.0 += 1;
        self.begun.1 += if request.op.carries_data() { request.range.length() } else { 0 };
        let (count, bytes) = self.begun;
        if count >= BURST || bytes >= BURST_BYTES {
            self.submit();
        }
        bytes < BURST_BYTES || !self.has_completions()
    }

    fn prepare(
        &mut self,
        request: &BlockRequest,
        pieces: impl IntoIterator<Item = RawPiece>,
        keep: K,
    ) {
        let Some(file) = &self.file else {
            return debug_assert!(false, "a request without a file");
        };
        if file.disk.is_damaged() && (request.op.modifies() || request.op == BlockOp::Flush) {
            return self.end(request.id, Err(DiskError::Damaged));
        }
        let index = self.operations.add(request, pieces, keep);
        match request.op {
            BlockOp::Flush => self.sync(index),
            BlockOp::Write
                if request.range.length() <= COPIED_MAX
                    && self.ring.is_some()
                    && !file.disk.takes_direct(request.range, &self.operations[index].pieces) =>
            {
                self.short.push(index);
            }
            _ => self.start(index),
        }
    }

    /// Syncs the file for a flush, or for a write that must be durable. One at a time.
    fn sync(&mut self, index: u32) {
        match self.syncing {
            Some(_) => self.late.push(index),
            None => {
                self.syncing = Some((index, Vec::new()));
                self.start(index);
            }
        }
    }

    /// Starts a request: by io_uring or on another thread.
    fn start(&mut self, index: u32) {
        let Some(file) = &self.file else { return };
        let operation = &mut self.operations[index];
        let BlockRequest { op, range, .. } = operation.request;
        let direct = op.carries_data() && file.disk.takes_direct(range, &operation.pieces);
        if !direct {
            // Of several durable writes through the page cache, the kernel tells only one that data
            // was lost.
            operation.sync_after();
        }
        let is_quick = op == BlockOp::Flush || (op.carries_data() && !range.is_empty());
        let may_begin = is_quick
            && (op != BlockOp::Write || {
                operation.part = file.disk.begin_write(range, direct);
                operation.part.is_some()
            });
        match &mut self.ring {
            Some(ring) if may_begin && ring.takes_more() => {
                // SAFETY: the memory is the operation's, which stays until the kernel or a thread
                // has ended it.
                unsafe { ring.push(index, operation, direct) };
            }
            _ => self.help(index),
        }
    }

    /// Executes a short write through the page cache.
    fn copy(&mut self, index: u32) {
        let Some(file) = &self.file else { return };
        let operation = &mut self.operations[index];
        operation.sync_after();
        let range = operation.request.range;
        operation.part = file.disk.begin_write(range, false);
        if operation.part.is_none() {
            return self.help(index);
        }
        // SAFETY: the memory is the operation's, and nobody refers to a guest's memory.
        let written = unsafe { file.disk.execute(BlockOp::Write, range, false, &operation.pieces) };
        self.finish(index, written);
    }

    /// Gives a request to another thread.
    fn help(&mut self, index: u32) {
        if let Some(file) = &self.file {
            self.helped += 1;
            let operation = &mut self.operations[index];
            // The thread waits until it may write.
            operation.part = None;
            // The thread must not sync the file while io_uring does.
            operation.sync_after();
            self.threads.give(Job::new(index, &self.operations[index], file));
        }
    }

    /// Submits the requests that have begun.
    pub fn submit(&mut self) {
        self.begun = (0, 0);
        let mut short = std::mem::take(&mut self.short);
        let is_copied = short.len() <= COPIED_TOGETHER && self.operations.count() == short.len();
        for index in short.drain(..) {
            if is_copied { self.copy(index) } else { self.start(index) }
        }
        self.short = short;
        let Some(ring) = &mut self.ring else { return };
        let Err(error) = ring.submit() else { return };
        // Threads take the requests that io_uring has not taken, and all later ones. io_uring may
        // still finish the requests that it has.
        tracing::error!(
            volume = %self.volume, %error, "io_uring failed, threads serve the file from now on"
        );
        ring.unsent().into_iter().for_each(|index| self.help(index));
    }

    /// Whether any request has ended.
    pub fn has_completions(&mut self) -> bool {
        !self.ended.is_empty()
            || self.ring.as_mut().is_some_and(Ring::has_completions)
            || (self.helped > 0 && self.threads.has_completions())
    }

    /// Takes the requests that have ended.
    pub fn reap(&mut self, ended: &mut Vec<Ended>) {
        let mut answers = std::mem::take(&mut self.answers);
        answers.extend(self.ring.iter_mut().flat_map(Ring::completions));
        for (index, answer) in answers.drain(..) {
            let (Some(operation), Some(file)) = (self.operations.get(index), &self.file) else {
                tracing::error!(
                    volume = %self.volume,
                    slot = index,
                    "io_uring completed an unknown operation"
                );
                continue;
            };
            match judge(operation, answer, &file.disk) {
                Verdict::Ended(result) => self.finish(index, result),
                Verdict::Again => self.help(index),
            }
        }
        self.answers = answers;
        if self.helped > 0 {
            for (index, result) in self.threads.take() {
                self.helped -= 1;
                self.finish(index, result);
            }
        }
        ended.append(&mut self.ended);
    }

    fn finish(&mut self, index: u32, result: Result<Transfer, DiskError>) {
        let operation = &mut self.operations[index];
        if std::mem::take(&mut operation.syncs_after) && result.is_ok() {
            operation.request.op = BlockOp::Flush;
            operation.part = None;
            self.sync(index);
            return self.submit();
        }
        let id = operation.request.id;
        self.operations.remove(index);
        match self.syncing.take_if(|(syncing, _)| *syncing == index) {
            Some((_, others)) => self.synced(id, others, result),
            None => self.end(id, result),
        }
    }

    /// Ends a flush and all that waited for it. Flushes that came after it had begun need another
    /// sync.
    fn synced(&mut self, id: RequestId, others: Vec<u32>, result: Result<Transfer, DiskError>) {
        // The kernel may have reported the lost data to another thread of this process.
        let result = if self.is_damaged() { result.and(Err(DiskError::Damaged)) } else { result };
        for index in others {
            let id = self.operations[index].request.id;
            self.operations.remove(index);
            self.end(id, result.clone());
        }
        self.end(id, result);
        if let Some(next) = self.late.pop() {
            self.syncing = Some((next, std::mem::take(&mut self.late)));
            self.start(next);
            self.submit();
        }
    }

    fn end(&mut self, id: RequestId, result: Result<Transfer, DiskError>) {
        self.ended.push(Ended { id, result: told(result, &self.volume) });
    }
}

/// The meaning of the kernel's answer to an operation.
enum Verdict {
    Ended(Result<Transfer, DiskError>),
    /// A thread repeats the whole operation: it was interrupted or incomplete, or needs another
    /// system call.
    Again,
}

fn judge<K>(operation: &Operation<K>, answer: i32, disk: &Disk) -> Verdict {
    let BlockRequest { op, range, fua, .. } = operation.request;
    if answer >= 0 && (op == BlockOp::Flush || answer as u64 == range.length()) {
        return Verdict::Ended(Ok(Transfer { moved: range.length(), extents: Vec::new() }));
    }
    if answer >= 0 {
        return Verdict::Again;
    }
    let error = Errno::from_raw_os_error(-answer);
    let must_sync = op == BlockOp::Flush || (op == BlockOp::Write && fua);
    // The kernel tried nothing, or the request itself is invalid. For a sync, any error except
    // these two may be the only report of lost data.
    let harmless = matches!(error, Errno::INTR | Errno::CANCELED)
        || (op != BlockOp::Flush
            && matches!(error, Errno::AGAIN | Errno::INVAL | Errno::FAULT | Errno::NOMEM));
    if !must_sync || harmless || (op == BlockOp::Write && is_full(error)) {
        return Verdict::Again;
    }
    // A second sync could succeed although data is missing.
    disk.damage();
    Verdict::Ended(Err(DiskError::Failed { what: op.name(), error }))
}

/// Turns an error into the fault for the guest, and logs it.
fn told(result: Result<Transfer, DiskError>, volume: &str) -> Result<Transfer, Fault> {
    result.map_err(|error| {
        let fault = error.fault();
        if fault == Fault::Internal {
            tracing::error!(%volume, %error, "request to the volume's file failed");
        }
        fault
    })
}
