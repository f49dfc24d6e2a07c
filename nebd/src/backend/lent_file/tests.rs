//! Lent files, served by io_uring and by threads alone.

use super::*;
use rustix::fs::{Mode, open};
use spline_types::ByteRange;
use std::os::fd::AsRawFd;
use std::rc::Rc;
use std::time::Duration;

const BYTES: u64 = 1 << 20;

/// The memory of a request.
type Memory = Rc<Vec<u8>>;

fn reopened(file: &std::fs::File, flags: OFlags) -> OwnedFd {
    open(format!("/proc/self/fd/{}", file.as_raw_fd()), flags | OFlags::CLOEXEC, Mode::empty())
        .expect("opens")
}

fn loan(file: &std::fs::File, syncs: OwnedFd) -> (Loan, OwnedFd) {
    let (watch, alive) = std::io::pipe().expect("a pipe");
    let seen = watch.try_clone().expect("clones").into();
    let buffered = reopened(file, OFlags::RDWR);
    let direct = Some(reopened(file, OFlags::RDWR | OFlags::DIRECT));
    (Loan { watch: watch.into(), alive: alive.into(), buffered, syncs, direct }, seen)
}

struct Borrower {
    lent: LentFile<Memory>,
    poller: Poller,
    file: std::fs::File,
    next: u64,
}

impl Borrower {
    fn new(ring: Option<Ring>) -> Self {
        let poller = Poller::new().expect("an epoll instance");
        let lent = LentFile::new("disk".into(), ring, &poller, 1).expect("prepares");
        let file = tempfile::tempfile().expect("creates");
        file.set_len(BYTES).expect("sizes");
        Self { lent, poller, file, next: 0 }
    }

    /// Both ways, if io_uring is available here.
    fn all() -> Vec<Self> {
        let ring = Ring::prepare().inspect_err(|error| eprintln!("no io_uring here: {error}"));
        let ways = ring.ok().into_iter().map(Some).chain([None]);
        let mut all: Vec<Self> = ways.map(Self::new).collect();
        for borrower in &mut all {
            let syncs = reopened(&borrower.file, OFlags::RDONLY);
            borrower.lent.take(loan(&borrower.file, syncs).0).expect("takes");
        }
        all
    }

    fn begin(&mut self, op: BlockOp, offset: u64, memory: &Memory) -> RequestId {
        self.begin_with((op, false), offset, memory)
    }

    fn begin_with(
        &mut self,
        (op, fua): (BlockOp, bool),
        offset: u64,
        memory: &Memory,
    ) -> RequestId {
        self.next += 1;
        let length = if op.carries_data() { memory.len() as u64 } else { 0 };
        let range = ByteRange::new(offset, length).expect("fits");
        let request = BlockRequest { id: RequestId::new(self.next), op, range, fua };
        assert!(self.lent.may_begin(&request));
        let piece = RawPiece { start: memory.as_ptr().cast_mut(), length: memory.len() };
        let _ = self.lent.begin(&request, op.carries_data().then_some(piece), Rc::clone(memory));
        self.lent.submit();
        request.id
    }

    fn next(&mut self) -> Ended {
        let (mut ready, mut ended) = (Vec::new(), Vec::new());
        while ended.is_empty() {
            if !self.lent.has_completions() {
                self.poller.wait(&mut ready, Some(Duration::from_secs(30))).expect("waits");
            }
            // A thread may finish what io_uring cannot do.
            self.lent.reap(&mut ended);
        }
        assert_eq!(ended.len(), 1);
        ended.remove(0)
    }
}

#[test]
fn what_is_written_is_read_and_what_lies_behind_the_end_is_told() {
    for mut borrower in Borrower::all() {
        let data: Memory = Rc::new((0..70_000).map(|at| (at % 251) as u8).collect());
        for (offset, bytes) in [(0, &data), (4097, &data)] {
            borrower.begin(BlockOp::Write, offset, bytes);
            assert_eq!(borrower.next().result.expect("writes").moved, 70_000);
            borrower.begin(BlockOp::Flush, 0, &data);
            borrower.next().result.expect("syncs");
            let room: Memory = Rc::new(vec![0; 70_000]);
            borrower.begin(BlockOp::Read, offset, &room);
            borrower.next().result.expect("reads");
            assert!(room == data, "offset={offset}");
        }
        let room: Memory = Rc::new(vec![0; 4096]);
        borrower.begin(BlockOp::Read, BYTES - 1000, &room);
        assert_eq!(borrower.next().result.expect("reads").moved, 1000);
    }
}

#[test]
fn requests_that_change_the_same_pages_wait_for_one_another() {
    for mut borrower in Borrower::all() {
        let data: Memory = Rc::new(vec![1; 130_000]);
        let id = borrower.begin(BlockOp::Write, 8192, &data);
        let request = |op, offset, length| {
            let range = ByteRange::new(offset, length).expect("fits");
            BlockRequest { id: RequestId::new(99), op, range, fua: false }
        };
        for op in [BlockOp::Read, BlockOp::Write, BlockOp::Discard] {
            assert!(
                !borrower.lent.may_begin(&request(op, 138_000, 8)),
                "a neighbour in the page: {op:?}"
            );
            assert!(borrower.lent.may_begin(&request(op, 139_264, 8)), "the next page: {op:?}");
        }
        assert!(borrower.lent.may_begin(&request(BlockOp::Flush, 0, 0)));
        assert_eq!(borrower.next().id, id);
        assert!(
            borrower.lent.may_begin(&request(BlockOp::Read, 138_000, 8)) && borrower.lent.is_idle()
        );
    }
}

#[test]
fn flushes_that_come_together_share_a_sync_and_each_is_answered() {
    for mut borrower in Borrower::all() {
        let nothing: Memory = Rc::new(Vec::new());
        let mut waiting: Vec<RequestId> =
            (0..9).map(|_| borrower.begin(BlockOp::Flush, 0, &nothing)).collect();
        let (mut ready, mut ended) = (Vec::new(), Vec::new());
        while !waiting.is_empty() {
            if !borrower.lent.has_completions() {
                borrower.poller.wait(&mut ready, Some(Duration::from_secs(30))).expect("waits");
            }
            borrower.lent.reap(&mut ended);
            for ended in ended.drain(..) {
                ended.result.expect("syncs");
                waiting.remove(waiting.iter().position(|id| *id == ended.id).expect("once each"));
            }
        }
        assert!(borrower.lent.is_idle());
    }
}

#[test]
fn a_sync_that_fails_is_told_once_and_ends_all_writing() {
    let ring = || Ring::prepare().ok();
    for mut borrower in [Borrower::new(ring()), Borrower::new(None)] {
        let unsyncable = std::fs::File::open("/dev/null").expect("opens").into();
        borrower.lent.take(loan(&borrower.file, unsyncable).0).expect("takes");
        let data: Memory = Rc::new(vec![1; 512]);
        assert!(!borrower.lent.has_new_sync_failure());
        borrower.begin(BlockOp::Flush, 0, &data);
        assert_eq!(borrower.next().result, Err(Fault::Internal));
        assert!(borrower.lent.has_new_sync_failure() && !borrower.lent.has_new_sync_failure());
        for (op, result) in
            [(BlockOp::Write, Some(Fault::Internal)), (BlockOp::Flush, Some(Fault::Internal))]
        {
            borrower.begin(op, 0, &data);
            assert_eq!(borrower.next().result.err(), result, "{op:?}");
        }
        borrower.begin(BlockOp::Read, 0, &data);
        borrower.next().result.expect("reads");
    }
}

/// The kernel tells only one of several durable writes through the page cache that data was lost.
/// So each is followed by the one sync that hears of it.
#[test]
fn a_durable_write_through_the_page_cache_fails_if_the_file_can_not_be_synced() {
    let ring = || Ring::prepare().ok();
    for mut borrower in [Borrower::new(ring()), Borrower::new(None)] {
        let unsyncable = std::fs::File::open("/dev/null").expect("opens").into();
        borrower.lent.take(loan(&borrower.file, unsyncable).0).expect("takes");
        let data: Memory = Rc::new(vec![1; 100]);
        borrower.begin_with((BlockOp::Write, true), 7, &data);
        assert_eq!(borrower.next().result, Err(Fault::Internal));
        assert!(borrower.lent.is_damaged() && borrower.lent.is_idle());
    }
}

#[test]
fn a_durable_write_is_answered_once_after_its_sync() {
    for mut borrower in Borrower::all() {
        let (data, whole): (Memory, Memory) = (Rc::new(vec![1; 100]), Rc::new(vec![2; 300_000]));
        for memory in [&data, &whole, &data] {
            let id = borrower.begin_with((BlockOp::Write, true), 7, memory);
            let ended = borrower.next();
            assert_eq!((ended.id, ended.result.expect("writes").moved), (id, memory.len() as u64));
            assert!(borrower.lent.is_idle());
        }
        borrower.begin_with((BlockOp::Discard, true), 0, &data);
        borrower.next().result.expect("discards");
    }
}

/// Errors of a sync are answered once, even those that mean "try again" elsewhere.
#[test]
fn a_sync_is_not_repeated_after_an_error() {
    let file = tempfile::tempfile().expect("creates");
    for (error, is_again) in
        [(Errno::INTR, true), (Errno::AGAIN, false), (Errno::NOMEM, false), (Errno::INVAL, false)]
    {
        let disk = Disk::new(reopened(&file, OFlags::RDWR), None, reopened(&file, OFlags::RDONLY))
            .expect("a disk");
        let mut operations = Operations::default();
        let range = ByteRange::new(0, 0).expect("fits");
        let request = BlockRequest { id: RequestId::new(1), op: BlockOp::Flush, range, fua: false };
        let index = operations.add(&request, [], ());
        let judged = judge(&operations[index], -error.raw_os_error(), &disk);
        assert_eq!(
            (matches!(judged, Verdict::Again), disk.is_damaged()),
            (is_again, !is_again),
            "{error}"
        );
    }
}

/// Whether all copies of a pipe's writing end are closed.
fn hangs_up(watch: &OwnedFd, within: Duration) -> bool {
    let mut fds = [rustix::event::PollFd::new(watch, rustix::event::PollFlags::empty())];
    let limit = rustix::event::Timespec::try_from(within).expect("fits");
    rustix::event::poll(&mut fds, Some(&limit)).expect("polls") > 0
}

/// This tells the next gateway that it may lend the file to another nebd.
#[test]
fn the_pipe_hangs_up_when_the_file_is_given_back_and_it_can_be_lent_again() {
    for mut borrower in Borrower::all() {
        for _ in 0..3 {
            let (loan, watch) = loan(&borrower.file, reopened(&borrower.file, OFlags::RDONLY));
            borrower.lent.take(loan).expect("takes");
            assert!(
                borrower.lent.shown().expect("shows").is_some_and(|shown| shown.buffered.is_some())
            );
            let data: Memory = Rc::new(vec![1; 4096]);
            borrower.begin(BlockOp::Write, 0, &data);
            borrower.next().result.expect("writes");
            assert!(!hangs_up(&watch, Duration::ZERO));
            borrower.lent.give_back();
            assert!(hangs_up(&watch, Duration::from_secs(30)));
            assert!(borrower.lent.shown().expect("nothing to show").is_none());
        }
    }
}
