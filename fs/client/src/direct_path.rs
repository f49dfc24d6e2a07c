//! Decides which way the request of a slot takes, and sends the slots in their order.
//!
//! A large write first goes to a grant, and then becomes a map. A read of a large file goes to its
//! extents. All of this belongs to one connection: the slot keeps the request as it came, and after
//! any failure that goes to the server. So the next client and a replay need know nothing of it.

use crate::cache::Cache;
use crate::chunkservers::{Chunkservers, DirectRead, DirectWrite};
use crate::extent_cache::ExtentCache;
use crate::grants::Grants;
use crate::slots::{Operation, Slots};
use bytes::Bytes;
use spline_files::limits::{BLOCK_BYTES, PART_BYTES, SMALL_FILE_BYTES_MAX};
use spline_files::{
    Change, ChangeNumber, ExtentList, Map, Query, Receipt, SpaceGrant, Span, ToServer, Write,
};
use spline_process::clock::Moment;
use spline_types::Fault;
use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

/// After a failure all data passes the server for a while. Each failure in a row doubles that.
const PAUSE_MIN: Duration = Duration::from_secs(1);
const PAUSE_MAX: Duration = Duration::from_secs(64);
/// Grants are given back after so long without a direct write.
const GRANT_IDLE_LIMIT: Duration = Duration::from_secs(5);

/// IO for the event loop.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct Transfer {
    pub(crate) slot: ChangeNumber,
    connection: u64,
    pub(crate) kind: TransferKind,
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) enum TransferKind {
    Read(DirectRead),
    Write(DirectWrite),
}

/// A transfer that has ended.
pub(crate) struct Transferred {
    pub(crate) slot: ChangeNumber,
    connection: u64,
    outcome: Outcome,
}

enum Outcome {
    Read(Result<Bytes, Fault>),
    Write(SpaceGrant, Result<Vec<Receipt>, Fault>),
}

impl Transfer {
    pub(crate) async fn run(self, chunkservers: &dyn Chunkservers) -> Transferred {
        let outcome = match self.kind {
            TransferKind::Read(read) => Outcome::Read(read.run(chunkservers).await),
            TransferKind::Write(write) => {
                Outcome::Write(write.place, write.run(chunkservers).await)
            }
        };
        Transferred { slot: self.slot, connection: self.connection, outcome }
    }
}

/// How far a slot has come that does not simply go to the server.
enum Route {
    AwaitsGrant,
    Writing,
    /// It is sent as a map. This stays until its answer.
    Written(Span, Vec<Receipt>),
    /// The server may answer the read with extents.
    MayLocate,
}

/// What the direct path works on.
pub(crate) struct Context<'a> {
    pub(crate) slots: &'a mut Slots,
    pub(crate) outbox: &'a mut Vec<ToServer>,
    pub(crate) now: Moment,
}

#[derive(Default)]
pub(crate) struct DirectPath {
    /// Those that the event loop has yet to begin.
    pub(crate) transfers: Vec<Transfer>,
    /// Chunkservers that it must ban before that.
    pub(crate) bans: Vec<u32>,
    /// Extents have come, whose data a deposed leader may lack (`no_stale_read`).
    pub(crate) has_new_extents: bool,
    is_enabled: bool,
    /// Counts the connections, so that a late transfer of an earlier one is ignored.
    connection: u64,
    /// The slots that wait for a direct write before them, and that write.
    unsent: VecDeque<ChangeNumber>,
    routes: BTreeMap<ChangeNumber, Route>,
    extents: ExtentCache,
    grants: Grants,
    written_at: Option<Moment>,
    /// The server has no grant to spare, or a transfer has failed.
    writes_paused_until: Option<Moment>,
    paused_until: Option<Moment>,
    last_pause: Duration,
    /// Since the last heartbeat.
    read_bytes: u32,
}

impl DirectPath {
    pub(crate) fn new(is_enabled: bool) -> Self {
        Self { is_enabled, ..Self::default() }
    }

    /// For the end of a connection. The server retires its grants.
    pub(crate) fn reset(&mut self) {
        let Self { is_enabled, connection, paused_until, last_pause, .. } = *self;
        *self =
            Self { connection: connection + 1, paused_until, last_pause, ..Self::new(is_enabled) };
    }

    fn is_usable(&self, now: Moment) -> bool {
        self.is_enabled && self.paused_until <= Some(now)
    }

    /// Takes a new slot.
    pub(crate) fn begin(&mut self, number: ChangeNumber, cache: &Cache, cx: &mut Context) {
        let slot = cx.slots.get(number).filter(|_| self.is_usable(cx.now));
        match slot.map(|slot| &slot.request.value.operation) {
            Some(&Operation::Query(Query::Read { ino, offset, length })) => {
                // Its own early writes are not in the attributes yet.
                let leased = cache.get(ino, cx.now).filter(|_| !cx.slots.has_early_writes(ino));
                match leased.and_then(|it| self.extents.plan(&it.attributes, offset, length)) {
                    Some(read) => return self.transfer(number, TransferKind::Read(read)),
                    None => drop(self.routes.insert(number, Route::MayLocate)),
                }
            }
            Some(Operation::Change(Change::Write(write)))
                if is_large(write) && self.writes_paused_until <= Some(cx.now) =>
            {
                self.routes.insert(number, Route::AwaitsGrant);
                self.place_writes(cx);
            }
            _ => {}
        }

        self.unsent.push_back(number);
        self.send(cx);
    }

    fn transfer(&mut self, slot: ChangeNumber, kind: TransferKind) {
        self.transfers.push(Transfer { slot, connection: self.connection, kind });
    }

    /// Begins the writes for which there is a grant.
    fn place_writes(&mut self, cx: &mut Context) {
        let waiting = self.routes.iter().filter(|(_, route)| matches!(route, Route::AwaitsGrant));
        let waiting = Vec::from_iter(waiting.map(|(number, _)| *number));
        let may_ask = self.is_usable(cx.now) && self.writes_paused_until <= Some(cx.now);

        for &number in &waiting {
            let change = cx.slots.get(number).and_then(|slot| slot.request.value.change());
            let Some(Change::Write(Write { data, .. })) = change.filter(|_| may_ask) else {
                self.routes.remove(&number);
                continue;
            };
            let Some(place) = self.grants.take(data.len() as u64, cx.outbox) else { break };
            self.transfer(number, TransferKind::Write(DirectWrite { place, data: data.clone() }));
            self.routes.insert(number, Route::Writing);
        }

        if may_ask && !waiting.is_empty() {
            self.written_at = Some(cx.now);
            self.grants.top_up(cx.outbox);
        }
    }

    /// `change_once`: the server must get the changes in their order.
    fn send(&mut self, cx: &mut Context) {
        let is_due = |number: &mut ChangeNumber| {
            !matches!(self.routes.get(number), Some(Route::AwaitsGrant | Route::Writing))
        };
        while let Some(number) = self.unsent.pop_front_if(is_due) {
            let Some(mut message) = cx.slots.message(number, cx.now) else { continue };
            match (self.routes.get(&number), &mut message) {
                (Some(Route::Written(span, receipts)), ToServer::Change(request)) => {
                    if let Change::Write(Write {
                        ino, offset: Some(offset), clears_setuid, ..
                    }) = request.change
                    {
                        let (span, receipts) = (*span, receipts.clone());
                        request.change =
                            Change::Map(Map { ino, offset, clears_setuid, span, receipts });
                    }
                }
                (Some(Route::MayLocate), ToServer::Query { query, .. }) => {
                    if let Query::Read { ino, offset, length } = *query {
                        *query = Query::ReadOrLocate { ino, offset, length };
                    }
                }
                _ => {}
            }
            cx.outbox.push(message);
        }
    }

    pub(crate) fn take_grant(&mut self, grant: Option<SpaceGrant>, cx: &mut Context) {
        self.grants.take_answer(grant);
        self.written_at = Some(cx.now);
        if grant.is_none() {
            self.grants.abandon_up_to(u64::MAX, cx.outbox);
            self.writes_paused_until = Some(cx.now + GRANT_IDLE_LIMIT);
        }
        self.place_writes(cx);
        self.send(cx);
    }

    /// Takes note of any answer. A map that has failed leaves its blocks in the grant.
    pub(crate) fn note_answer(&mut self, number: ChangeNumber, has_failed: bool, cx: &mut Context) {
        if let Some(Route::Written(span, _)) = self.routes.remove(&number).filter(|_| has_failed) {
            cx.outbox.push(ToServer::Abandon(span));
        }
    }

    /// Goes on with a read that the server has answered with extents. They are newer than the read,
    /// so they need no lease for it.
    pub(crate) fn take_extents(
        &mut self,
        number: ChangeNumber,
        list: ExtentList,
        cx: &mut Context,
    ) {
        let operation = cx.slots.get(number).map(|slot| &slot.request.value.operation);
        let Some(&Operation::Query(Query::Read { ino, offset, length })) = operation else {
            return;
        };

        match DirectRead::of(&list, offset, length).filter(|_| self.is_usable(cx.now)) {
            Some(read) => self.transfer(number, TransferKind::Read(read)),
            None => self.unsent.push_back(number),
        }
        self.has_new_extents = true;
        self.extents.insert(ino, list);
        self.send(cx);
    }

    /// Returns the data of a read.
    pub(crate) fn finish(&mut self, ended: Transferred, cx: &mut Context) -> Option<Bytes> {
        let Transferred { slot, connection, outcome } = ended;
        if connection != self.connection {
            return None;
        }

        match outcome {
            Outcome::Read(Ok(data)) => {
                self.last_pause = Duration::ZERO;
                self.read_bytes = self.read_bytes.saturating_add(data.len() as u32);
                return Some(data);
            }
            Outcome::Read(Err(fault)) => {
                self.extents = ExtentCache::default();
                self.unsent.push_back(slot);
                self.pause_after(fault, cx.now);
            }
            Outcome::Write(place, Ok(receipts)) => {
                self.last_pause = Duration::ZERO;
                self.routes.insert(slot, Route::Written(place.span, receipts));
            }
            Outcome::Write(place, Err(fault)) => {
                cx.outbox.push(ToServer::Abandon(place.span));
                self.grants.abandon_up_to(place.epoch, cx.outbox);
                self.routes.insert(slot, Route::AwaitsGrant);
                self.pause_after(fault, cx.now);
            }
        }
        self.place_writes(cx);
        self.send(cx);
        None
    }

    /// A fence is no failure: the next grant or extents come with the new epoch.
    fn pause_after(&mut self, fault: Fault, now: Moment) {
        if fault != Fault::Fenced && self.is_usable(now) {
            let pause = (2 * self.last_pause).clamp(PAUSE_MIN, PAUSE_MAX);
            (self.last_pause, self.paused_until) = (pause, Some(now + pause));
            tracing::warn!(%fault, ?pause, "the direct path has failed, data passes the file server");
        }
    }

    /// Returns the bytes that were read since the last heartbeat.
    pub(crate) fn heartbeat(&mut self, cx: &mut Context) -> u32 {
        if self.written_at.take_if(|at| cx.now >= *at + GRANT_IDLE_LIMIT).is_some() {
            self.grants.abandon_up_to(u64::MAX, cx.outbox);
        }
        std::mem::take(&mut self.read_bytes)
    }
}

fn is_large(write: &Write) -> bool {
    let length = write.data.len() as u64;
    let is_placed = |offset: u64| {
        (offset | length).is_multiple_of(BLOCK_BYTES)
            && offset.saturating_add(length) >= SMALL_FILE_BYTES_MAX
    };
    length >= PART_BYTES && write.offset.is_some_and(is_placed)
}
