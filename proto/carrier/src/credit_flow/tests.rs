//! Two ends in any order of steps, over a channel that notices each misuse of a buffer.

use super::*;
use crate::channel::MESSAGES_MAX;
use proptest::prelude::*;
use spline_types::lock::Mutex;
use std::ops::Range;
use std::sync::Arc;
use std::task::{Context, Poll};

/// One direction.
#[derive(Default)]
struct Way {
    under_way: VecDeque<(Message, Vec<u8>)>,
    /// So many of them may be received.
    arrived: usize,
    held: VecDeque<Vec<u8>>,
}

struct End {
    out: Arc<Mutex<Way>>,
    back: Arc<Mutex<Way>>,
    next: Vec<u8>,
}

impl Channel for End {
    fn fill(&mut self, at: usize, bytes: &[u8]) {
        assert_eq!(at, self.next.len());
        self.next.extend(bytes);
    }

    fn send(&mut self, message: Message) -> io::Result<()> {
        assert_eq!(message.bytes as usize, self.next.len());
        let mut way = self.out.lock();
        way.under_way.push_back((message, std::mem::take(&mut self.next)));
        let buffers = way.under_way.iter().filter(|(it, _)| it.bytes > 0).count() + way.held.len();
        assert!(buffers <= BUFFERS as usize, "a buffer is overwritten");
        assert!(way.under_way.len() + way.held.len() <= MESSAGES_MAX as usize, "nothing is posted");
        Ok(())
    }

    fn receive(&mut self) -> io::Result<Option<Message>> {
        let mut way = self.back.lock();
        let Some(left) = way.arrived.checked_sub(1) else { return Ok(None) };
        let (message, data) = way.under_way.pop_front().expect("it has arrived");
        way.arrived = left;
        way.held.extend((message.bytes > 0).then_some(data));
        Ok(Some(message))
    }

    fn copy(&mut self, range: Range<usize>, to: &mut ReadBuf<'_>) {
        to.put_slice(&self.back.lock().held[0][range]);
    }

    fn release(&mut self) -> io::Result<()> {
        self.back.lock().held.pop_front().expect("one is held");
        Ok(())
    }

    fn poll_arrival(&mut self, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Pending
    }
}

/// An end, with all that it has written and read.
struct Side {
    flow: CreditFlow,
    inbox: Arc<Mutex<Way>>,
    written: Vec<u8>,
    read: Vec<u8>,
}

impl Side {
    fn pair() -> [Self; 2] {
        let ways: [Arc<Mutex<Way>>; 2] = Default::default();
        [0, 1].map(|at| {
            let end = End { out: ways[1 - at].clone(), back: ways[at].clone(), next: Vec::new() };
            let flow = CreditFlow::new(Box::new(end));
            Self { flow, inbox: ways[at].clone(), written: Vec::new(), read: Vec::new() }
        })
    }

    fn write(&mut self, lengths: &[usize]) -> usize {
        static PATTERN: std::sync::LazyLock<Vec<u8>> =
            std::sync::LazyLock::new(|| (0..1 << 20).map(|at| (at % 251) as u8).collect());
        let mut rest = &PATTERN[self.written.len() % 251..];
        let parts = lengths.iter().map(|it| IoSlice::new(rest.split_off(..*it).expect("enough")));
        let count = self.flow.write(&Vec::from_iter(parts)).expect("writes");
        self.written.extend_from_slice(&PATTERN[self.written.len() % 251..][..count]);
        count
    }

    fn collect(&mut self, most: usize) -> io::Result<()> {
        let mut inbox = self.inbox.lock();
        inbox.arrived = inbox.under_way.len().min(most);
        drop(inbox);
        self.flow.collect()
    }

    fn read(&mut self, most: usize) {
        let mut room = vec![0; most];
        let mut to = ReadBuf::new(&mut room);
        self.flow.read(&mut to).expect("reads");
        self.read.extend_from_slice(to.filled());
    }

    fn read_all(&mut self) {
        self.collect(usize::MAX).expect("is allowed");
        self.read(BUFFERS as usize * BUFFER_BYTES);
    }
}

#[derive(Clone, Debug)]
enum Step {
    Write(Vec<usize>),
    Collect(usize),
    Read(usize),
}

fn step() -> impl Strategy<Value = Step> {
    let length = || prop_oneof![0..3_usize, BUFFER_BYTES - 1..BUFFER_BYTES + 2, 0..200_000_usize];
    prop_oneof![
        prop::collection::vec(length(), 0..5).prop_map(Step::Write),
        (0..40_usize).prop_map(Step::Collect),
        length().prop_map(Step::Read),
    ]
}

proptest! {
    #[test]
    fn bytes_arrive_once_and_in_order(steps in prop::collection::vec((0..2_usize, step()), 0..150)) {
        let mut sides = Side::pair();
        for (at, step) in steps {
            match step {
                Step::Write(lengths) => _ = sides[at].write(&lengths),
                Step::Collect(most) => sides[at].collect(most).expect("is allowed"),
                Step::Read(most) => sides[at].read(most),
            }
        }

        sides.iter_mut().for_each(Side::read_all);
        let [a, b] = &mut sides;
        prop_assert!(a.read == b.written && b.read == a.written);
        a.collect(usize::MAX).expect("is allowed");
        prop_assert!(a.flow.can_write() && b.flow.can_write());
        prop_assert_eq!(a.flow.counts().received, b.flow.counts().sent);
    }
}

#[test]
fn a_side_that_reads_nothing_still_gets_its_credits() {
    let [mut deaf, mut other] = Side::pair();
    while other.write(&[1]) > 0 {}

    for _ in 0..10 {
        deaf.collect(usize::MAX).expect("is allowed");
        assert_eq!(deaf.write(&[1 << 19]), BUFFERS as usize * BUFFER_BYTES);
        other.read_all();
    }
    assert!(other.read == deaf.written);
}

#[test]
fn a_peer_that_sends_more_than_it_may_is_refused() {
    let message = |bytes, credits| Message { bytes, credits };
    for messages in [
        vec![message(BUFFER_BYTES as u32 + 1, 0)],
        vec![message(1, RETURNED_MIN + 1)],
        vec![message(1, u32::MAX)],
        vec![message(0, RETURNED_MIN - 1)],
        vec![message(1, 0); BUFFERS as usize + 1],
    ] {
        let [mut side, _] = Side::pair();
        side.write(&[RETURNED_MIN as usize * BUFFER_BYTES]);
        side.inbox.lock().under_way.extend(messages.iter().map(|it| (*it, Vec::new())));

        side.collect(messages.len() - 1).expect("only the last is wrong");
        let error = side.collect(1).expect_err("is refused");
        assert_eq!(error.kind(), io::ErrorKind::InvalidData, "{messages:?}");
    }
}
