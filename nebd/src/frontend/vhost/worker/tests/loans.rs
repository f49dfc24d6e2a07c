//! A worker lends its queue, and takes it back.

use super::*;
use spline_link::queue_loan::{ChainId, QueueLoan};
use spline_virtqueue::inflight_record::{QueueRecord, RecordPlace};
use spline_virtqueue::queue::{Chain, Queue};

/// Brings the worker to lend its queue. Returns the gateway's side of that queue, which has fetched
/// a write with head 4.
fn lend(place: &mut Setting) -> Queue {
    place.link.say(Message::QueuesWanted);
    place.link.say(Message::Resized { size: 2 << 30 });
    assert!(matches!(place.report(), Report::Resized { .. }));
    // Only a queue that has had a request is lent. This one needs no gateway, so it ends at once.
    place.read(0, 1 << 40, 0, 512);
    assert_eq!(place.used(), [(0, 1)]);

    let (message, payload, fds) = place.link.queue_frame();
    assert_eq!(message, Message::LendQueue);
    let loan = QueueLoan::decode(&payload).expect("a loan");
    let (offset, size) = (loan.record_offset, loan.record_size);
    let record = QueueRecord::adopt(RecordPlace { file: fds[0].as_fd(), offset, size });
    let mut start = place.driver.start(loan.features);
    start.record = Some(record.expect("a record"));
    let mut queue = Queue::start(&mut start).expect("starts");

    place.write(4, 8, 0, 512);
    assert!(queue.fetch(&mut Chain::default()).expect("a chain"));
    queue
}

/// Answers the write of [`lend`], which the worker must send with its chain.
fn answer_repeated(place: &mut Setting) {
    let (request, _) = place.link.request();
    assert_eq!(ChainId::of(request.id), Some(ChainId { queue: 0, head: 4 }));
    assert_eq!((request.op, request.range.offset()), (BlockOp::Write, 4096));
    place.link.done(request.id, &[]);
    assert_eq!((place.used(), place.status(4)), (vec![(4, 1)], 0));
}

#[test]
fn a_returned_queue_goes_on_from_its_record() {
    let mut place = Setting::serving();
    let mut queue = lend(&mut place);
    place.read(8, 0, 0, 512);
    assert!(queue.fetch(&mut Chain::default()).expect("a chain"));
    queue.add_used(8, 513);
    queue.publish();
    assert_eq!(place.driver.used(), [(8, 513)]);

    place.link.say(Message::QueueReturned { queue: 0, kept: 1 });
    answer_repeated(&mut place);

    place.write(12, 0, 0, 512);
    let (request, _) = place.link.request();
    assert_eq!((ChainId::of(request.id), request.range.offset()), (None, 0));
}

#[test]
fn a_queue_is_taken_back_from_a_dead_gateway() {
    let mut place = Setting::serving();
    lend(&mut place);
    place.link.hang_up();
    place.welcome(OnUnavailable::Wait);
    answer_repeated(&mut place);
}

/// `queue_has_one_owner`.
#[test]
fn an_order_waits_for_the_queue_however_long_the_gateway_is_silent() {
    let mut place = Setting::serving();
    lend(&mut place);
    place.orders.put(Order::Stop { queue: 0 });
    assert_eq!(place.link.queue_frame().0, Message::RecallQueue { queue: 0 });

    // The status shows the wait, which the worker notices only after a while.
    await_ready(place.reports.doorbell(), "a report");
    let reports = place.reports.take();
    assert!(reports.iter().all(|it| matches!(it, Report::Waits { .. })), "{reports:?}");
    assert!(place.link.is_idle(), "the queue was taken back");

    place.link.say(Message::QueueReturned { queue: 0, kept: 1 });
    answer_repeated(&mut place);
    assert_eq!(place.done(), Done::Stopped { queue: 0, next_available: 2 });
}
