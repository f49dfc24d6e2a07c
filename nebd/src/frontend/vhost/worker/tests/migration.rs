//! A worker whose guest moves to another host.

use super::*;
use crate::frontend::vhost::tests::front_end::file;
use spline_types::Completion;
use spline_virtqueue::memory::DirtyLog;
use spline_virtqueue::queue::Rings;
use std::fs::File;
use std::os::unix::fs::FileExt;

impl Setting {
    /// A worker that has answered a write from a volatile cache.
    fn cached() -> Self {
        let mut place = Self::unwelcomed();
        place.gateway.traits.volatile_cache = true;
        place.welcome(OnUnavailable::Wait);
        place.start(None);
        place.write(0, 0, 0, 512);
        place.complete(BlockOp::Write, Completion::Done(()));
        place.used();
        place
    }

    fn complete(&mut self, op: BlockOp, completion: Completion) {
        let (request, _) = self.link.request();
        assert_eq!(request.op, op);
        self.link.answer(request.id, completion, &[]);
    }

    /// Turns a new dirty log on. The used ring is logged as page 1.
    fn begin_log(&mut self) -> File {
        let file = File::from(file(4096));
        let log = DirtyLog::map(file.as_fd(), 0, 4096).expect("maps");
        let memory = Arc::new(self.driver.memory.with_log(Some(Arc::new(log))));
        let rings = vec![(0, Rings { used_log: Some(4096), ..self.driver.rings() })];
        self.orders.put(Order::Memory { memory, rings });
        assert_eq!(self.done(), Done::Other);
        file
    }

    /// Checks that nothing is reported during a whole iteration of the worker.
    fn is_silent(&mut self) {
        for _ in 0..2 {
            self.orders.put(Order::Doorbell { queue: 0, doorbell: Doorbell::Error, fd: None });
            assert_eq!(self.done(), Done::Other);
        }
    }

    fn offer_flush(&mut self, head: u16) {
        self.request(head, 4, 0, &[]);
    }
}

#[test]
fn a_read_from_before_the_log_is_marked_in_the_newest_one_however_it_ends() {
    for completion in [Completion::Done(()), Completion::Failed(Fault::Corrupt)] {
        let mut place = Setting::serving();
        place.read(0, 0, 4000, 512);
        place.complete(BlockOp::Read, Completion::Withdrawn);
        place.begin_log();
        let log = place.begin_log();
        place.link.say(Message::Renewed { epoch: Epoch::new(2) });
        place.complete(BlockOp::Read, completion);
        place.used();
        let mut bits = [0; 4096];
        log.read_exact_at(&mut bits, 0).expect("reads");
        let pages = (0..8 * 4096).filter(|page| bits[page / 8] >> (page % 8) & 1 == 1);
        let marked: Vec<u64> = pages.map(|page| page as u64 * 4096).collect();
        assert_eq!(marked, [4096, BUFFERS, BUFFERS + 4096, STATUS]);
    }
}

#[test]
fn a_stop_waits_for_requests_and_then_for_a_flush_while_gateways_come_and_go() {
    let mut place = Setting::cached();
    place.begin_log();
    place.write(4, 0, 0, 512);
    place.link.request();
    place.orders.put(Order::Stop { queue: 0 });
    place.link.hang_up();
    place.is_silent();
    place.welcome(OnUnavailable::Wait);
    place.complete(BlockOp::Write, Completion::Done(()));
    place
        .complete(BlockOp::Flush, Completion::Failed(Fault::Unavailable(Unavailable::Unreachable)));
    place.is_silent();
    place.complete(BlockOp::Flush, Completion::Done(()));
    assert_eq!(place.done(), Done::Stopped { queue: 0, next_available: 2 });
}

/// cloud-hypervisor disables the queue, takes the last dirty log, and starts the destination at the
/// available index.
#[test]
fn a_queue_is_disabled_when_all_that_was_offered_is_answered_and_flushed() {
    let mut place = Setting::cached();
    place.begin_log();
    place.write(4, 0, 0, 512);
    let (under_way, _) = place.link.request();
    // The guest is paused before it can notify of this one.
    let header = place.header(8, 1, 1);
    place.driver.chain(8, &[(header, 16, false), (BUFFERS, 512, false), (STATUS + 8, 1, true)]);
    place.driver.offer(8);

    place.orders.put(Order::Enable { queue: 0, enabled: false });
    place.complete(BlockOp::Write, Completion::Done(()));
    place.is_silent();
    place.write(12, 2, 0, 512);
    place.link.done(under_way.id, &[]);
    let (flush, _) = place.link.request();
    assert_eq!(flush.op, BlockOp::Flush, "what is offered later waits");
    assert!(!place.reports.take().iter().any(|report| matches!(report, Report::Executed { .. })));
    place.link.done(flush.id, &[]);
    assert_eq!((place.done(), place.driver.used()), (Done::Other, vec![(8, 1), (4, 1)]));

    // The migration is cancelled, and the guest continues.
    place.orders.put(Order::Enable { queue: 0, enabled: true });
    assert_eq!(place.done(), Done::Other);
    place.complete(BlockOp::Write, Completion::Done(()));
    assert_eq!(place.used(), [(12, 1)]);
    place.orders.put(Order::Stop { queue: 0 });
    place.complete(BlockOp::Flush, Completion::Done(()));
    assert_eq!(place.done(), Done::Stopped { queue: 0, next_available: 4 });
}

#[test]
fn a_pause_is_reported_also_if_the_front_end_leaves_or_the_process_ends() {
    let stopped = Done::Stopped { queue: 0, next_available: 1 };
    for (order, done) in [(Order::Abandon, Done::Abandoned), (Order::Stop { queue: 0 }, stopped)] {
        let mut place = Setting::serving();
        place.write(0, 0, 0, 512);
        let (request, _) = place.link.request();
        place.orders.put(Order::Enable { queue: 0, enabled: false });
        place.is_silent();

        place.orders.put(order);
        if done == Done::Abandoned {
            place.complete(BlockOp::Flush, Completion::Done(()));
        } else {
            place.is_silent();
        }
        place.link.done(request.id, &[]);
        assert_eq!([place.done(), place.done()], [Done::Other, done]);
    }
}

#[test]
fn a_log_that_comes_after_the_start_gets_the_used_ring() {
    let mut place = Setting::serving();
    place.orders.put(Order::Enable { queue: 0, enabled: false });
    assert_eq!(place.done(), Done::Other);

    let mut bits = [0];
    place.begin_log().read_exact_at(&mut bits, 0).expect("reads");
    assert_eq!(bits, [1 << 1]);
}

#[test]
fn a_paused_guest_is_flushed_too_and_only_once() {
    let mut place = Setting::cached();
    place.orders.put(Order::Stop { queue: 0 });
    place.complete(BlockOp::Flush, Completion::Done(()));
    assert_eq!(place.done(), Done::Stopped { queue: 0, next_available: 1 });
    place.driver = Driver::new(64);
    place.start(None);
    place.orders.put(Order::Stop { queue: 0 });
    assert_eq!(place.done(), Done::Stopped { queue: 0, next_available: 0 });
}

#[test]
fn a_flush_of_a_lost_volume_succeeds_only_if_all_was_flushed() {
    for was_flushed in [true, false] {
        let mut place = Setting::cached();
        if was_flushed {
            place.offer_flush(4);
            place.complete(BlockOp::Flush, Completion::Done(()));
            place.used();
        }
        place.offer_flush(8);
        place.link.request();
        place.link.say(Message::Lost);
        place.used();
        place.offer_flush(12);
        place.used();
        assert_eq!([place.status(8), place.status(12)], [u8::from(!was_flushed); 2]);
    }
}
