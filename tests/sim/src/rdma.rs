//! Queue pairs in place of libibverbs, on a path that can fail while TCP works.
//!
//! `stream_is_whole`: no message finds its receiver without a buffer, and each buffer is read once
//! and in order before it is released. `carrier_is_optional`: see [`check_wait`].

use crate::kernel::{self, HostId};
use crate::plan::{Plan, chance, draw, one_of};
use crate::{coverage, trace};
use futures_util::FutureExt;
use futures_util::future::{BoxFuture, ready};
use spline_carrier::rdma::{Address, Endpoint};
use spline_carrier::{BUFFER_BYTES, Channel, MESSAGES_MAX, Message};
use spline_types::lock::Mutex;
use std::collections::VecDeque;
use std::io;
use std::net::IpAddr;
use std::ops::Range;
use std::pin::Pin;
use std::task::{Context, Poll, Waker};
use std::time::Duration;
use tokio::io::ReadBuf;
use tokio::time::{Sleep, sleep};

/// Longest wait of a guest while only RDMA fails.
const PAUSE_MAX: Duration = Duration::from_millis(1500);
/// A lost packet is sent again after so long.
const RETRANSMISSION: Duration = Duration::from_millis(34);
/// A wrong MTU lets only shorter messages pass.
const SMALL_BYTES: usize = 1024;

/// The packets that a fault drops.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Loss {
    All,
    From(HostId),
    To(HostId),
    Large,
}

struct Packet {
    due: Duration,
    /// Its sender gives up after so many losses.
    tries_left: u32,
    message: Message,
    data: Vec<u8>,
}

struct Pair {
    host: HostId,
    /// `None` until it is connected, and after its end.
    peer: Option<usize>,
    inbox: VecDeque<Packet>,
    /// Received buffers that are not released.
    held: usize,
    has_failed: bool,
    waker: Option<Waker>,
}

struct Fabric {
    /// By number.
    pairs: Vec<Pair>,
    losses: Vec<Loss>,
}

static FABRIC: Mutex<Fabric> = Mutex::new(Fabric { pairs: Vec::new(), losses: Vec::new() });

/// Gives all hosts a device.
pub(crate) fn install() {
    spline_carrier::rdma::simulate(open);
}

/// Drops packets of RDMA until `wait` returns. Returns whether one was lost.
pub(crate) fn drop_packets(host: HostId, wait: impl FnOnce()) -> bool {
    let loss = one_of(&[Loss::All, Loss::All, Loss::From(host), Loss::To(host), Loss::Large]);
    trace::event(format_args!("RDMA loses {loss:?}"));
    let before = coverage::count("path.rdma_lost");
    FABRIC.lock().losses.push(loss);
    wait();

    let mut fabric = FABRIC.lock();
    let at = fabric.losses.iter().position(|it| *it == loss).expect("it was added");
    fabric.losses.remove(at);
    coverage::count("path.rdma_lost") > before
}

/// Checks a request that was answered after this `wait`.
pub(crate) fn check_wait(plan: &Plan, wait: Duration) {
    if plan.fails_only_rdma() {
        coverage::add("check.rdma_pause", (wait > PAUSE_MAX / 10).into());
        coverage::add("check.rdma_long_pause", (wait > PAUSE_MAX / 2).into());
        if wait > PAUSE_MAX {
            trace::violation("carrier_is_optional", format!("a guest has waited for {wait:.3?}"));
        }
    }
}

fn open(here: IpAddr) -> BoxFuture<'static, io::Result<Box<dyn Endpoint>>> {
    let IpAddr::V4(here) = here else { unreachable!("the network has no IPv6") };
    let (host, hangs) = (HostId::at(here).expect("a host has it"), chance(0.01));
    async move {
        if hangs {
            coverage::add("fault.rdma_driver", 1);
            sleep(Duration::from_secs(10)).await;
            return Err(io::Error::other("the driver does not answer"));
        }

        let (inbox, pairs) = (VecDeque::new(), &mut FABRIC.lock().pairs);
        pairs.push(Pair { host, peer: None, inbox, held: 0, has_failed: false, waker: None });
        // A pair gives up at once, after its retries, or falls silent.
        let (number, tries) = (pairs.len() - 1, one_of(&[1, 8, u32::MAX]));
        let (next, held, position, timer) = Default::default();
        Ok(Box::new(End { number, tries, next, held, position, timer }) as Box<dyn Endpoint>)
    }
    .boxed()
}

struct End {
    number: usize,
    tries: u32,
    next: Vec<u8>,
    held: VecDeque<Vec<u8>>,
    /// What was read of the oldest.
    position: usize,
    timer: Option<Pin<Box<Sleep>>>,
}

impl Drop for End {
    fn drop(&mut self) {
        let pair = &mut FABRIC.lock().pairs[self.number];
        (pair.peer, pair.inbox) = (None, VecDeque::new());
    }
}

impl Endpoint for End {
    fn address(&self) -> Address {
        let number = self.number.to_le_bytes();
        std::array::from_fn(|at| number.get(at).copied().unwrap_or(0))
    }

    fn connect(
        self: Box<Self>,
        _: IpAddr,
        theirs: Address,
    ) -> BoxFuture<'static, io::Result<Box<dyn Channel>>> {
        let peer = usize::from_le_bytes(*theirs.first_chunk().expect("is long enough"));
        FABRIC.lock().pairs[self.number].peer = Some(peer);
        ready(Ok(self as Box<dyn Channel>)).boxed()
    }
}

fn ensure_whole(holds: bool, otherwise: &str) {
    if !holds {
        trace::violation("stream_is_whole", otherwise);
    }
}

impl Fabric {
    /// The head of an inbox, if it arrives now. Also returns the waker of a sender that gives up.
    fn deliver(&mut self, number: usize) -> Result<Packet, Option<Waker>> {
        let (now, peer) = (kernel::now(), self.pairs[number].peer.ok_or(None)?);
        let (from, to) = (self.pairs[peer].host, self.pairs[number].host);
        let inbox = &mut self.pairs[number].inbox;
        let head = inbox.front_mut().filter(|it| it.due <= now).ok_or(None)?;

        let is_lost = self.losses.iter().any(|loss| match *loss {
            Loss::All => true,
            Loss::From(host) => host == from,
            Loss::To(host) => host == to,
            Loss::Large => head.data.len() > SMALL_BYTES,
        });
        coverage::add("path.rdma_lost", is_lost.into());
        if !is_lost && kernel::with(|kernel| kernel.network.passes(from, to)) {
            return inbox.pop_front().ok_or(None);
        }

        (head.due, head.tries_left) = (now + RETRANSMISSION, head.tries_left - 1);
        if head.tries_left > 0 {
            return Err(None);
        }
        inbox.clear();
        coverage::add("path.rdma_pair_failed", 1);
        self.pairs[peer].has_failed = true;
        Err(self.pairs[peer].waker.take())
    }

    fn ensure_sound(&self, number: usize) -> io::Result<()> {
        let has_failed = self.pairs[number].has_failed;
        if has_failed { Err(io::Error::other("the retries are used up")) } else { Ok(()) }
    }
}

impl Channel for End {
    fn fill(&mut self, at: usize, bytes: &[u8]) {
        ensure_whole(at == self.next.len() && at + bytes.len() <= BUFFER_BYTES, "a gap is sent");
        self.next.extend(bytes);
    }

    fn send(&mut self, message: Message) -> io::Result<()> {
        let (data, mut fabric) = (std::mem::take(&mut self.next), FABRIC.lock());
        ensure_whole(message.bytes as usize == data.len(), "a wrong length is sent");
        fabric.ensure_sound(self.number)?;

        let Pair { host, peer, .. } = fabric.pairs[self.number];
        let to = &mut fabric.pairs[peer.expect("it is connected")];
        if to.peer.is_none() {
            return Ok(());
        }
        let most = kernel::with(|kernel| kernel.network.longest_delay_between(host, to.host));
        let due = kernel::now() + draw(most / 4..=most);
        to.inbox.push_back(Packet { due, tries_left: self.tries, message, data });
        ensure_whole(to.inbox.len() + to.held <= MESSAGES_MAX as usize, "a buffer is overwritten");
        coverage::add("path.rdma_credits", (message.bytes == 0).into());

        // No thread may be switched while it has the lock.
        let waker = to.waker.take();
        drop(fabric);
        waker.into_iter().for_each(Waker::wake);
        Ok(())
    }

    fn receive(&mut self) -> io::Result<Option<Message>> {
        FABRIC.lock().ensure_sound(self.number)?;
        let delivered = FABRIC.lock().deliver(self.number);
        match delivered {
            Ok(Packet { message, data, .. }) => {
                self.held.extend(Some(data).filter(|it| !it.is_empty()));
                FABRIC.lock().pairs[self.number].held = self.held.len();
                Ok(Some(message))
            }
            Err(waker) => {
                waker.into_iter().for_each(Waker::wake);
                Ok(None)
            }
        }
    }

    fn copy(&mut self, range: Range<usize>, to: &mut ReadBuf<'_>) {
        ensure_whole(range.start == self.position, "bytes are skipped or repeated");
        self.position = range.end;
        to.put_slice(&self.held[0][range]);
    }

    fn release(&mut self) -> io::Result<()> {
        let length = self.held.pop_front().map(|it| it.len());
        ensure_whole(
            length == Some(std::mem::take(&mut self.position)),
            "unread bytes are released",
        );
        FABRIC.lock().pairs[self.number].held = self.held.len();
        Ok(())
    }

    fn poll_arrival(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let due = {
            let pair = &mut FABRIC.lock().pairs[self.number];
            pair.waker = Some(cx.waker().clone());
            pair.inbox.front().map(|it| it.due)
        };
        match due.map(|due| due.saturating_sub(kernel::now())) {
            None => Poll::Pending,
            Some(Duration::ZERO) => Poll::Ready(Ok(())),
            Some(left) => self.timer.insert(Box::pin(sleep(left))).poll_unpin(cx).map(Ok),
        }
    }
}
