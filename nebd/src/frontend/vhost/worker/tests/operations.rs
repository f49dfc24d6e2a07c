//! Each operation of a guest, in flight when its gateway disappears. The next gateway must get the
//! same request once, and the guest only one answer.

use super::*;
use spline_types::{BlockRequest, ByteRange};

/// A flag of zeroing requests: the space may be freed.
const UNMAP: u32 = 1;
/// The feature of a driver that flushes. Without it, writes must be durable at once.
const FLUSHES: u64 = 1 << 9;

/// Request types with the flags of a range, and the operation that the gateway gets.
const EACH: [(u32, u32, BlockOp); 6] = [
    (0, 0, BlockOp::Read),
    (1, 0, BlockOp::Write),
    (4, 0, BlockOp::Flush),
    (11, 0, BlockOp::Discard),
    (13, 0, BlockOp::WriteZeroes { no_hole: true, fast: false }),
    (13, UNMAP, BlockOp::WriteZeroes { no_hole: false, fast: false }),
];

/// How the gateway or its link disappears. Afterwards the next one is there. The id belongs to a
/// request that the gateway has.
type Go = fn(&mut Setting, RequestId);

fn lose_link(place: &mut Setting, _: RequestId) {
    place.link.hang_up();
    place.welcome(OnUnavailable::Wait);
}

fn withdraw_and_leave(place: &mut Setting, id: RequestId) {
    place.link.withdraw(id);
    place.link.say(Message::Leaving);
    lose_link(place, id);
}

fn withdraw_and_handover(place: &mut Setting, id: RequestId) {
    place.link.withdraw(id);
    place.link.say(Message::Renewed { epoch: Epoch::new(9) });
}

impl Setting {
    /// Offers a request with data at `BUFFERS`, for eight sectors from sector 24 on.
    fn ask(&mut self, head: u16, (kind, flags, op): (u32, u32, BlockOp)) {
        match op {
            BlockOp::Flush => self.request(head, kind, 0, &[]),
            BlockOp::Read => self.request(head, kind, 24, &[(BUFFERS, 4096, true)]),
            BlockOp::Write => {
                self.driver.put(BUFFERS, &[5; 4096]);
                self.request(head, kind, 24, &[(BUFFERS, 4096, false)]);
            }
            _ => {
                let range =
                    [&24u64.to_le_bytes()[..], &8u32.to_le_bytes(), &flags.to_le_bytes()].concat();
                self.driver.put(BUFFERS, &range);
                self.request(head, kind, 0, &[(BUFFERS, 16, false)]);
            }
        }
    }
}

/// Sends each operation to a gateway, which then disappears by `go`.
fn each_is_executed_once(go: Go) {
    for features in [FLUSHES, 0] {
        let mut place = Setting::new(OnUnavailable::Wait);
        place.start_with(features, None);
        for (number, what) in EACH.into_iter().enumerate() {
            let (op, head) = (what.2, 4 * number as u16);
            place.ask(head, what);
            let (first, data) = place.link.request();
            let range = match op {
                BlockOp::Flush => ByteRange::EMPTY,
                _ => ByteRange::new(24 * 512, 4096).expect("fits"),
            };
            let fua = features == 0 && matches!(op, BlockOp::Write | BlockOp::WriteZeroes { .. });
            assert_eq!(first, BlockRequest { id: first.id, op, range, fua });
            go(&mut place, first.id);
            assert_eq!(place.link.request(), (first, data), "a replay is the same request");
            assert_eq!(
                (place.driver.used(), place.status(head)),
                (vec![], 0xff),
                "{op:?} is not answered"
            );
            let read = if op == BlockOp::Read { &[7; 4096][..] } else { &[] };
            place.link.done(first.id, read);
            let written = 1 + read.len() as u32;
            assert_eq!(
                (place.used(), place.status(head)),
                (vec![(head.into(), written)], 0),
                "{op:?}"
            );
            assert_eq!(place.driver.get(BUFFERS, read.len()), read);
            // A repeated request or answer would come before this one.
            place.ask(60, EACH[2]);
            let (probe, _) = place.link.request();
            assert_eq!(probe.op, BlockOp::Flush);
            assert!(probe.id != first.id, "{op:?} is sent once more");
            place.link.done(probe.id, &[]);
            assert_eq!(place.used(), [(60, 1)], "{op:?}");
        }
    }
}

#[test]
fn each_operation_of_a_lost_link_is_executed_once() {
    each_is_executed_once(lose_link);
}

#[test]
fn each_operation_that_a_leaving_gateway_withdraws_is_executed_once_by_the_next() {
    each_is_executed_once(withdraw_and_leave);
}

#[test]
fn each_operation_that_is_withdrawn_for_a_handover_is_executed_once_on_the_same_link() {
    each_is_executed_once(withdraw_and_handover);
}
