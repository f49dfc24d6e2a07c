//! A worker's side of its link to the gateway.
//!
//! Part of the worker: sends requests, takes answers, and decides what a lost link means for
//! unanswered requests. Must not know: virtqueues.

use super::{Carrier, DOORBELL, LINK, Worker};
use crate::backend::inflight::Entry;
use crate::backend::link::lent_file::{LentLink, News};
use crate::backend::link::{LinkDown, Next};
use crate::frontend::vhost::order::Report;
use crate::frontend::vhost::pending_request::{Asked, Event};
use crate::frontend::vhost::ring_transport::RingStream;
use rustix::event::epoll::EventFlags;
use spline_link::Accepted;
use spline_types::Fault;
use std::sync::atomic::Ordering;
use std::time::Instant;

/// What one read of the link brought.
#[derive(Default)]
struct Heard {
    ended: Vec<(Entry<Asked>, Result<(), Fault>)>,
    resized: Option<u64>,
    renewed: bool,
    recalled: bool,
}

impl Heard {
    fn note(&mut self, event: Event) {
        match event {
            Event::Ended(entry, result) => self.ended.push((entry, result)),
            Event::Resized(size) => self.resized = Some(size),
            Event::Renewed => self.renewed = true,
        }
    }

    fn news(&mut self, news: News) {
        match news {
            News::Resized(size) => self.resized = Some(size),
            News::Recall => self.recalled = true,
        }
    }
}

impl Worker {
    pub(super) fn link_ready(&mut self) -> anyhow::Result<()> {
        let Some(link) = &mut self.link else { return Ok(()) };
        if link.is_greeting() {
            match link.greet(self.now) {
                Ok(None) => return Ok(()),
                Ok(Some(accepted)) => {
                    if let Err(why) = self.welcomed(accepted) {
                        return self.link_failed(&why);
                    }
                }
                Err(why) => return self.link_failed(&why),
            }
        }
        let mut heard = Heard { ended: std::mem::take(&mut self.answers), ..Heard::default() };
        let Self { link: Some(link), carrier, table, scratch, .. } = self else { return Ok(()) };
        let received = match carrier {
            Carrier::None => Ok(()),
            Carrier::Ring(ring) => {
                ring.receive_frames(link, table, scratch, self.now, |event| heard.note(event))
            }
            Carrier::Lent(frames) => {
                frames.receive(link, scratch, self.now, |news| heard.news(news))
            }
        };
        self.act_upon(heard);
        received.or_else(|why| self.link_failed(&why))
    }

    fn welcomed(&mut self, accepted: Accepted) -> Result<(), LinkDown> {
        let Some(link) = &mut self.link else { return Ok(()) };
        self.setup.export.update(&accepted, link.is_read_only());
        self.setup.size.fetch_max(accepted.geometry.size, Ordering::AcqRel);
        self.known = true;
        self.setup.metrics.link_up.set(1);
        self.setup.metrics.link_connects.inc();
        let left_over = link.left_over();
        if let Some(loan) = link.take_loan() {
            self.lent.take(loan)?;
            link.hold(self.lent.shown()?);
        }
        self.carrier = match link.take_ring() {
            Some(ring) => Carrier::Ring(RingStream::new(ring, left_over, &self.poller, DOORBELL)?),
            None => Carrier::Lent(LentLink::new(left_over, accepted.version)),
        };
        self.watching_out = false;
        self.setup.reports.put(Report::Accepted(Box::new(accepted)));
        Ok(())
    }

    /// Takes completions of the lent file and of the link's ring.
    pub(super) fn take_answers(&mut self) -> anyhow::Result<()> {
        self.take_landed();
        let Self { carrier: Carrier::Ring(ring), table, .. } = self else { return Ok(()) };
        ring.link().ring.wake();
        let mut heard = Heard { ended: std::mem::take(&mut self.answers), ..Heard::default() };
        let received = ring.receive(table, |event| heard.note(event));
        self.act_upon(heard);
        received.or_else(|why| self.link_failed(&why))
    }

    fn act_upon(&mut self, mut heard: Heard) {
        if !heard.ended.is_empty() {
            self.now = Instant::now();
        }
        if let Some(size) = heard.resized {
            self.setup.size.fetch_max(size, Ordering::AcqRel);
            self.setup.reports.put(Report::Resized { size });
        }
        for (entry, result) in heard.ended.drain(..) {
            self.answer(entry, result);
        }
        self.answers = heard.ended;
        self.recalled |= heard.recalled;
        if heard.renewed {
            let replays = self.table.renew();
            self.setup.metrics.replays.inc_by(replays as u64);
            self.drop_abandoned();
        }
    }

    pub(super) fn link_failed(&mut self, why: &LinkDown) -> anyhow::Result<()> {
        let Some(link) = &mut self.link else { return Ok(()) };
        if link.is_up() {
            if let Carrier::Ring(mut ring) = std::mem::replace(&mut self.carrier, Carrier::None) {
                ring.link().close(&self.poller);
            }
            self.setup.metrics.link_up.set(0);
            // The recall is void without a gateway: the guest still needs the file.
            self.recalled = false;
            if !self.lent.is_there() {
                self.setup.metrics.replays.inc_by(self.table.link_lost() as u64);
            }
        }
        match link.fail(why, self.table.at_stake(), self.now) {
            Next::Retry if self.lent.is_there() => {}
            Next::Retry => self.drop_abandoned(),
            Next::GiveUp(reason) => anyhow::bail!(reason),
            Next::Fenced => {
                self.lost = true;
                self.was_lost = true;
                self.setup.reports.put(Report::Lost { worker: self.setup.number });
                for entry in self.table.drain() {
                    self.fail(entry, Fault::Fenced);
                }
            }
        }
        Ok(())
    }

    /// Forgets requests of an abandoned connection that a lost link leaves unsent. They must not be
    /// sent again, because their memory may be in other use by now. A probe proves that the gateway
    /// has finished them.
    pub(super) fn drop_abandoned(&mut self) {
        let is_abandoned =
            |entry: &Entry<Asked>| matches!(&entry.context, Asked::Guest(guest) if guest.abandoned);
        let unsent = self.table.unsent();
        let abandoned: Vec<_> =
            unsent.filter(|id| self.table.get(*id).is_some_and(is_abandoned)).collect();
        if !abandoned.is_empty() {
            abandoned.into_iter().for_each(|id| drop(self.table.forget(id)));
            self.probe();
        }
    }

    pub(super) fn flush(&mut self) -> anyhow::Result<()> {
        if self.lent.is_there() {
            return self.begin_all();
        }
        let Some(link) = &self.link else { return Ok(()) };
        let flushed = match &mut self.carrier {
            Carrier::None | Carrier::Lent(_) => Ok(()),
            Carrier::Ring(ring) => ring.flush(link, &mut self.table),
        };
        if let Err(why) = flushed {
            return self.link_failed(&why);
        }
        let full = self.carrier.is_full();
        if full != self.watching_out
            && let Some(socket) = link.socket()
        {
            let flags = if full { EventFlags::IN | EventFlags::OUT } else { EventFlags::IN };
            self.poller.modify(socket, LINK, flags)?;
            self.watching_out = full;
        }
        Ok(())
    }
}
