//! Applies the rule of [`spline_types::space`] to each change. This happens before the change is
//! logged, because every replica must apply a logged entry.
//!
//! Called by the copyset. [`verdict_for`] decides by the facts of the tenant and the members; the
//! slabs then reserve the slots on this disk. Must not know: who sends a change. Invariants:
//! `background_never_fills`, `deleting_works`, `bounded`.

use super::{Copyset, chunkserver_of};
use crate::metrics::NoSpaceCause;
use crate::replica::server_state::space_estimates::{CODED_FREEING_MAX, FREEING_MAX, Holder};
use crate::state_machine::command::Command;
use crate::store::map_history::Moment;
use crate::store::slabs::Demand;
use crate::store::{Reservation, Slabs, StoreError};
use bytes::Bytes;
use spline_raft::Role;
use spline_types::limits::{CHUNK_BLOCK_BYTES, CHUNK_PART_BYTES};
use spline_types::space::SpacePriority;
use spline_types::{ChunkCommand, ChunkOp, ChunkRange, ChunkserverId, Fault, Unavailable};
use spline_wire::chunk_messages::RequestTerms;
use std::time::{Duration, Instant};

/// Slots that the edges of a full tenant's discards may take through one chunkserver: 256 MiB.
const TENANT_DISCARD_SLOTS: u64 = 4096;
/// Slots that overwrites of coded parts may take in one copyset of a full pool, before they wait
/// until these parts are coded again.
const OVERWRITE_SLOTS: u64 = 64;
/// On a small disk, the overwrites of so many copysets must fit into what discards may take.
const OVERWRITING_COPYSETS: u64 = 8;
/// A shorter discard seldom frees rows of a stripe, and a series of them must not hold guests.
const FREEING_DISCARD_BYTES: u32 = 1 << 20;
/// How long a piece of a large overwrite waits for slots. If the change were sent again instead,
/// its first pieces would be coded again by then.
const PIECE_WAIT: Duration = Duration::from_secs(5);
/// How long any change waits, and then its first piece. Both fit into one attempt of a client.
const CHANGE_WAIT: Duration = Duration::from_millis(750);
/// How often a waiting change looks for slots.
const LOOK_EVERY: Duration = Duration::from_millis(10);

pub(super) const LATER: Fault = Fault::Unavailable(Unavailable::Overloaded);

/// How a change may be logged.
pub(super) enum Admission {
    /// As it is, while its slots are held. `None` if it needs none.
    Whole(Option<Reservation>),
    /// By [`Copyset::change_in_pieces`].
    InPieces,
}

/// How full a disk or a tenant is, as far as it matters to a change.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
enum Fullness {
    #[default]
    HasRoom,
    NearlyFull,
    Full,
    ReserveUsed,
}

/// What is known of the things of which a change needs more. All others count as having room.
#[derive(Clone, Copy, Debug, Default)]
struct Facts {
    lacks_map: bool,
    tenant: Fullness,
    /// This disk, by its present figure. Only work in the background asks, since the slabs refuse
    /// the others.
    own_disk: Fullness,
    /// The fullest voter, by the reports.
    members: Fullness,
    /// All full voters are about to free slots.
    is_freeing: bool,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Verdict {
    Admit,
    Wait,
    Refuse(NoSpaceCause),
}

fn verdict_for(priority: SpacePriority, facts: Facts) -> Verdict {
    let refused_from = match priority {
        SpacePriority::Background => Fullness::NearlyFull,
        SpacePriority::Guest => Fullness::Full,
        SpacePriority::Discard | SpacePriority::Reserve => Fullness::ReserveUsed,
    };

    if facts.lacks_map {
        Verdict::Refuse(NoSpaceCause::Maps)
    } else if facts.tenant >= refused_from {
        Verdict::Refuse(NoSpaceCause::Tenant)
    } else if facts.own_disk >= refused_from {
        Verdict::Refuse(NoSpaceCause::Disk)
    } else if facts.members < refused_from {
        Verdict::Admit
    } else if facts.is_freeing && priority != SpacePriority::Background {
        Verdict::Wait
    } else {
        Verdict::Refuse(NoSpaceCause::Member)
    }
}

/// The priority that a change gets. A discard always has its own, and only what may be one of its
/// edges can claim that too.
fn priority_of(op: ChunkOp, payload: usize, claimed: SpacePriority) -> SpacePriority {
    let may_be_edge = op != ChunkOp::WriteZeroes && payload <= CHUNK_BLOCK_BYTES as usize;
    match claimed {
        _ if op == ChunkOp::Discard => claimed.max(SpacePriority::Discard),
        SpacePriority::Discard if !may_be_edge => SpacePriority::Guest,
        _ => claimed,
    }
}

/// A voter that would be full before this disk, which the leader would hear of only seconds later.
struct FullerVoter {
    disk: ChunkserverId,
    /// The slots that this leader may take of it before they show in its reports.
    share: u64,
}

/// A piece of a large change.
struct Piece {
    range: ChunkRange,
    payload: Bytes,
}

/// Cuts a change into pieces of at most [`Slabs::PIECE_SLOTS`] parts. Its payload may be empty.
fn pieces(range: ChunkRange, mut payload: Bytes) -> impl Iterator<Item = Piece> {
    let step = Slabs::PIECE_SLOTS * CHUNK_PART_BYTES;
    (range.offset() / step..range.end().div_ceil(step)).filter_map(move |number| {
        let start = range.offset().max(number * step);
        let range = ChunkRange::new(start, range.end().min((number + 1) * step) - start)?;
        let bytes = payload.len().min(range.length() as usize);
        Some(Piece { range, payload: payload.split_to(bytes) })
    })
}

impl Copyset {
    /// Decides whether a change with `payload` bytes gets the slots and the map that it needs.
    pub(super) fn admit(
        &self,
        command: &ChunkCommand,
        payload: usize,
        claimed: SpacePriority,
    ) -> Result<Admission, Fault> {
        let (store, now) = (&self.shared.store, self.moment_of(command));
        let only_bitmaps = command.op == ChunkOp::CopyUp && payload == 0;
        let need = if only_bitmaps { Default::default() } else { store.missing(command, now) };
        let slots = need.lasting + need.overwritten + need.passing;
        if slots == 0 && command.chunk.volume.tenant().is_operator() {
            return Ok(Admission::Whole(None));
        }

        let priority = priority_of(command.op, payload, claimed);
        let mut facts = self.facts_of_tenant(command, now, priority, need.lasting);
        let lasting = need.lasting + need.overwritten;
        let is_lent = need.lasting == 0
            && need.overwritten > 0
            && priority != SpacePriority::Background
            && self.codes(command.chunk.volume);
        if is_lent && verdict_for(priority, facts) == Verdict::Admit && self.has_full_member() {
            return self.admit_overwrite(priority, slots);
        }
        if lasting > 0 {
            facts = self.with_facts_of_disks(facts, priority, lasting);
        }
        match verdict_for(priority, facts) {
            Verdict::Admit if slots == 0 => return Ok(Admission::Whole(None)),
            Verdict::Admit => {}
            Verdict::Wait => return Err(self.as_leader(LATER)),
            Verdict::Refuse(cause) => return Err(self.refusal_for_space(priority, cause)),
        }

        let is_paced = lasting > 0 && priority <= SpacePriority::Guest;
        let fuller = if is_paced { self.fuller_voters() } else { Vec::new() };
        let unreported = |disk| self.server.space.lock().unreported(disk, Instant::now());
        if fuller.iter().any(|voter| unreported(voter.disk) + lasting > voter.share) {
            // Whole, a large change could wait for ever behind small ones.
            let is_large = lasting > Slabs::PIECE_SLOTS.into();
            return if is_large { Ok(Admission::InPieces) } else { Err(self.as_leader(LATER)) };
        }

        let slabs = &store.disk().slabs;
        // Passing slots count too, or they would get a change refused whose lasting ones fit.
        if lasting > 0 && slabs.needs_pieces(priority, slots) {
            return Ok(Admission::InPieces);
        }
        let reserved = slabs.reserve_for(priority, slots);
        if reserved.is_err() && need.passing > 0 && slabs.full() {
            // A transfer that this replica sends may be what holds the parts.
            self.shared.write_waits.store(true, std::sync::atomic::Ordering::Relaxed);
        }
        match reserved {
            Ok(reservation) => {
                if is_lent {
                    self.coding.end_waiting();
                }
                self.note_reserve_taken(command, priority, facts, lasting);
                for voter in fuller {
                    self.server.space.lock().note_admitted(voter.disk, lasting, Instant::now());
                }
                Ok(Admission::Whole(Some(reservation)))
            }
            Err(StoreError::Short(_)) if is_lent => self.admit_overwrite(priority, slots),
            // Soon the parts can be written in place.
            Err(StoreError::Short(_)) if lasting == 0 => Err(LATER),
            Err(error) => {
                self.note_own_freeing();
                Err(match error.fault() {
                    Fault::NoSpace if self.waits_for_own_disk(priority) => self.as_leader(LATER),
                    Fault::NoSpace => self.refusal_for_space(priority, NoSpaceCause::Disk),
                    fault => fault,
                })
            }
        }
    }

    /// Admits the overwrite of coded parts on a full disk. It is refused only if coding is stuck.
    fn admit_overwrite(&self, priority: SpacePriority, slots: u64) -> Result<Admission, Fault> {
        let slabs = &self.shared.store.disk().slabs;
        let demand =
            if priority == SpacePriority::Reserve { priority.into() } else { Demand::Overwrite };
        if slabs.needs_pieces(demand, slots) {
            return Ok(Admission::InPieces);
        }

        let share = slabs.reserve_slots(SpacePriority::Discard) / OVERWRITING_COPYSETS;
        let has_share = self.coding.lent_slots() < OVERWRITE_SLOTS.min(share);
        let reservation = has_share.then(|| slabs.reserve_for(demand, slots).ok()).flatten();
        if reservation.is_some() {
            self.coding.lend(slots);
            Ok(Admission::Whole(reservation))
        } else if self.coding.may_wait(Instant::now().into()) {
            self.shared.metrics.overwrite_waits.inc();
            Err(self.as_leader(LATER))
        } else {
            Err(self.refusal_for_space(priority, NoSpaceCause::Disk))
        }
    }

    /// Whether this disk or a voter's refuses guests new space.
    pub(super) fn has_full_member(&self) -> bool {
        self.shared.store.disk().slabs.full() || !self.full_voters().is_empty()
    }

    /// Logs a large change near the end of the space. After a fault, some pieces may be written.
    pub(super) async fn change_in_pieces(
        &self,
        command: ChunkCommand,
        payload: Bytes,
        terms: RequestTerms,
    ) -> Result<(), Fault> {
        let (store, now) = (&self.shared.store, self.moment_of(&command));
        let priority = priority_of(command.op, payload.len(), terms.priority);
        let held_bytes = payload.len();
        let mut all = Vec::from_iter(pieces(command.range, payload));
        // Those that need space come first, so that a change which is sent again gets further.
        all.sort_by_cached_key(|piece| {
            let need = store.missing(&ChunkCommand { range: piece.range, ..command }, now);
            need.lasting + need.overwritten == 0
        });

        for (written, Piece { range, payload }) in all.into_iter().enumerate() {
            let piece = ChunkCommand { range, ..command };
            let result = async {
                let _held = if written == 0 {
                    self.admit_soon(&piece, payload.len(), held_bytes, priority).await?
                } else {
                    let is_overwrite = store.missing(&piece, now).overwritten > 0;
                    let waiter = self.server.space_waiters.enter_begun(held_bytes as u32);
                    let wait =
                        if is_overwrite && waiter.is_some() { PIECE_WAIT } else { Duration::ZERO };
                    self.admit_within(wait, &piece, payload.len(), priority).await?
                };
                self.fill_edges(&piece).await?;
                self.propose_after(Command::Chunk(piece), payload, terms.ended).await
            };
            let result = result.await;
            match result {
                // The other reasons promise that nothing was written.
                Err(Fault::Unavailable(_)) if written > 0 => {
                    return Err(Fault::Unavailable(Unavailable::Unreachable));
                }
                result => result?,
            }
        }
        Ok(())
    }

    /// As [`Copyset::admit`], but a change that must wait for space does so here, for a while.
    async fn admit_within(
        &self,
        wait: Duration,
        command: &ChunkCommand,
        payload: usize,
        priority: SpacePriority,
    ) -> Result<Admission, Fault> {
        let give_up_at = Instant::now() + wait;
        loop {
            match self.admit(command, payload, priority) {
                Err(LATER) if Instant::now() < give_up_at => {}
                admitted => return admitted,
            }
            tokio::time::sleep(LOOK_EVERY).await;
            self.ensure_valid_view(command)?;
        }
    }

    /// Admits a change that has found no space. A client asks less often the longer it has waited,
    /// so a busy volume would otherwise take each slot that becomes free. Its request keeps
    /// `held_bytes` meanwhile: for a piece, those of all pieces.
    pub(super) async fn admit_soon(
        &self,
        command: &ChunkCommand,
        payload: usize,
        held_bytes: usize,
        priority: SpacePriority,
    ) -> Result<Admission, Fault> {
        let waiter = self.server.space_waiters.enter(command.chunk.volume, held_bytes as u32);
        let wait = if waiter.is_some() { CHANGE_WAIT } else { Duration::ZERO };
        self.admit_within(wait, command, payload, priority).await
    }

    /// Lets guests wait for full members, if a command that was just applied frees slots there too.
    pub(super) fn note_applied(&self, command: &Command) {
        let may_free = match command {
            Command::Chunk(command) => command.op == ChunkOp::Discard,
            Command::DeleteVolume(_) | Command::Living { .. } | Command::RollBack { .. } => true,
            _ => false,
        };
        if !may_free || self.server.full.load().is_empty() {
            return;
        }

        let store = &self.shared.store;
        let has_work = store.ending() > 0 || store.may_have_dead() || store.has_unmerged();
        let is_small =
            matches!(command, Command::Chunk(it) if it.range.length() < FREEING_DISCARD_BYTES);
        let may_free_rows = !is_small && self.shared.shards().shards.is_some();
        if has_work || may_free_rows || matches!(command, Command::DeleteVolume(_)) {
            self.note_freeing();
        }
    }

    /// Counts a refusal, and returns its fault.
    pub(super) fn refusal_for_space(&self, priority: SpacePriority, cause: NoSpaceCause) -> Fault {
        let fault = self.as_leader(Fault::NoSpace);
        if fault == Fault::NoSpace {
            self.shared.metrics.refused_space(priority, cause);
        }
        fault
    }

    /// A follower may lag, and so be wrong about what a change needs.
    pub(super) fn as_leader(&self, fault: Fault) -> Fault {
        let leads = self.group.status().role == Role::Leader;
        if leads { fault } else { Fault::Unavailable(Unavailable::NotLeader) }
    }

    fn facts_of_tenant(
        &self,
        command: &ChunkCommand,
        now: Moment,
        priority: SpacePriority,
        lasting: u64,
    ) -> Facts {
        let (server, id) = (&self.server, command.chunk.volume.tenant());
        if id.is_operator() {
            return Facts::default();
        }

        let is_at_map_limit = server.tenants_at_map_limit.load().contains(&id);
        let tenant = if server.full_tenants.load().contains(&id) {
            let is_used = priority == SpacePriority::Discard
                && lasting > 0
                && server.space.lock().taken(Holder::Tenant(id)) + lasting > TENANT_DISCARD_SLOTS;
            if is_used { Fullness::ReserveUsed } else { Fullness::Full }
        } else if priority == SpacePriority::Background
            && server.nearly_full_tenants.load().contains(&id)
        {
            Fullness::NearlyFull
        } else if is_at_map_limit {
            Fullness::HasRoom
        } else {
            return Facts::default();
        };

        // A map counts towards what a tenant stores, also without data.
        let needs_map = match self.shared.store.get(command.chunk) {
            Some(chunk) => chunk.map().history.is_needed(now),
            None => command.op != ChunkOp::Discard || command.view.layered,
        };
        Facts {
            lacks_map: needs_map && is_at_map_limit,
            tenant: if needs_map || lasting > 0 { tenant } else { Fullness::HasRoom },
            ..Facts::default()
        }
    }

    fn with_facts_of_disks(
        &self,
        mut facts: Facts,
        priority: SpacePriority,
        lasting: u64,
    ) -> Facts {
        let slabs = &self.shared.store.disk().slabs;
        if priority == SpacePriority::Background {
            if slabs.full() || slabs.fill_with(lasting).is_nearly_full() {
                facts.own_disk = Fullness::NearlyFull;
            }
            let nearly_full = self.server.nearly_full.load();
            if !nearly_full.is_empty() && self.voters().any(|it| nearly_full.contains(&it)) {
                facts.members = Fullness::NearlyFull;
            }
        }

        let full = self.full_voters();
        if full.is_empty() {
            return facts;
        }
        self.note_own_freeing();

        // While this disk is full too, its slabs bound the reserve. Otherwise it is larger than a
        // member's, which is taken to keep as much as this one.
        let reserve = if slabs.full() { u64::MAX } else { slabs.reserve_slots(priority) };
        let limit = self.shared.shards().shards.map_or(FREEING_MAX, |_| CODED_FREEING_MAX);
        let (mut notes, now) = (self.server.space.lock(), Instant::now());
        let is_freeing = (full.iter()).all(|disk| {
            notes.is_freeing(*disk, limit, now) || notes.wait_for_stale_data(*disk, now)
        });
        let is_used = |disk: &ChunkserverId| {
            *disk != chunkserver_of(self.group.node())
                && notes.taken(Holder::Disk(*disk)) + lasting > reserve
        };
        Facts {
            members: if full.iter().any(is_used) { Fullness::ReserveUsed } else { Fullness::Full },
            is_freeing,
            ..facts
        }
    }

    fn note_reserve_taken(
        &self,
        command: &ChunkCommand,
        priority: SpacePriority,
        facts: Facts,
        lasting: u64,
    ) {
        if facts.tenant == Fullness::Full && priority == SpacePriority::Discard {
            let tenant = Holder::Tenant(command.chunk.volume.tenant());
            self.server.space.lock().note_taken(tenant, lasting);
        }
        if facts.members == Fullness::Full {
            for disk in self.full_voters() {
                self.server.space.lock().note_taken(Holder::Disk(disk), lasting);
            }
        }
    }

    /// The members have the same data, so what a checkpoint or merge frees here, it frees there.
    fn note_own_freeing(&self) {
        if self.shared.store.disk().slabs.is_full_for_now() {
            self.note_freeing();
        }
    }

    /// Whether a change waits for this disk, which is full before any report says so.
    fn waits_for_own_disk(&self, priority: SpacePriority) -> bool {
        let own = chunkserver_of(self.group.node());
        priority != SpacePriority::Background
            && self.server.space.lock().wait_for_stale_data(own, Instant::now())
    }

    fn note_freeing(&self) {
        let now = Instant::now();
        self.voters().for_each(|disk| self.server.space.lock().note_freeing(disk, now));
    }

    /// The others need no pacing, because this disk refuses guests in time for them.
    fn fuller_voters(&self) -> Vec<FullerVoter> {
        let reported = self.server.fills.load();
        let Some(fills) = reported.current(Instant::now) else { return Vec::new() };

        let slabs = &self.shared.store.disk().slabs;
        let own_room = slabs.fill_with(0).room();
        let fuller = |disk: ChunkserverId| {
            let share = slabs.share_of_peer(fills.get(&disk)?.room(), own_room)?;
            Some(FullerVoter { disk, share })
        };
        // Asking for the voters costs more.
        if !fills.keys().any(|disk| fuller(*disk).is_some()) {
            return Vec::new();
        }
        self.voters().filter_map(fuller).collect()
    }

    fn full_voters(&self) -> Vec<ChunkserverId> {
        let full = self.server.full.load();
        if full.is_empty() {
            return Vec::new();
        }
        self.voters().filter(|disk| full.contains(disk)).collect()
    }

    /// The disks that must apply a change. A replica that is being added does not count: if its
    /// disk is full, it is given up. Nor does one that awaits a transfer, which it admits itself.
    pub(super) fn voters(&self) -> impl Iterator<Item = ChunkserverId> {
        let (voters, awaiting) = (self.group.status().voters, self.group.awaiting_snapshot());
        voters.into_iter().filter(move |voter| !awaiting.contains(voter)).map(chunkserver_of)
    }

    fn moment_of(&self, command: &ChunkCommand) -> Moment {
        self.fence().eras_of(command.chunk.volume).moment(command.view.era)
    }
}

#[cfg(test)]
mod tests {
    use super::Fullness::{Full, NearlyFull, ReserveUsed};
    use super::*;

    #[test]
    fn each_priority_is_refused_from_its_own_fill_on() {
        let none = Facts::default();
        let (admit, wait) = (Verdict::Admit, Verdict::Wait);
        let [disk, member, tenant, maps] = NoSpaceCause::ALL.map(Verdict::Refuse);
        let freeing = Facts { members: Full, is_freeing: true, ..none };

        // Background, guest, discard, reserve.
        for (facts, verdicts) in [
            (none, [admit; 4]),
            (Facts { own_disk: NearlyFull, ..none }, [disk, admit, admit, admit]),
            (Facts { members: NearlyFull, ..none }, [member, admit, admit, admit]),
            (Facts { members: Full, ..none }, [member, member, admit, admit]),
            (Facts { members: ReserveUsed, ..none }, [member; 4]),
            (freeing, [member, wait, admit, admit]),
            (Facts { members: ReserveUsed, ..freeing }, [member, wait, wait, wait]),
            (Facts { tenant: NearlyFull, ..none }, [tenant, admit, admit, admit]),
            (Facts { tenant: Full, ..freeing }, [tenant, tenant, admit, admit]),
            (Facts { tenant: ReserveUsed, ..none }, [tenant; 4]),
            (Facts { lacks_map: true, ..none }, [maps; 4]),
        ] {
            assert_eq!(SpacePriority::ALL.map(|it| verdict_for(it, facts)), verdicts, "{facts:?}");
        }
    }

    #[test]
    fn only_a_discard_and_its_edges_have_its_priority() {
        use SpacePriority::{Background, Discard, Guest, Reserve};
        let block = CHUNK_BLOCK_BYTES as usize;

        for (op, payload, claimed, priority) in [
            (ChunkOp::Discard, 0, Background, Discard),
            (ChunkOp::Discard, 0, Guest, Discard),
            (ChunkOp::Discard, 0, Reserve, Reserve),
            (ChunkOp::CopyUp, block, Discard, Discard),
            (ChunkOp::Write, block + 1, Discard, Guest),
            (ChunkOp::WriteZeroes, 0, Discard, Guest),
            (ChunkOp::Write, block + 1, Reserve, Reserve),
        ] {
            assert_eq!(priority_of(op, payload, claimed), priority, "{op:?} {claimed:?}");
        }
    }

    #[test]
    fn pieces_cover_their_range_and_meet_between_parts() {
        let step = Slabs::PIECE_SLOTS * CHUNK_PART_BYTES;
        let range = ChunkRange::new(step - 1, step + 3).expect("inside");
        let data = Bytes::from_iter((0..range.length()).map(|at| (at % 251) as u8));
        let all = Vec::from_iter(pieces(range, data.clone()));

        let shape = |it: &Piece| [it.range.offset(), it.range.length(), it.payload.len() as u32];
        let found = Vec::from_iter(all.iter().map(shape));
        assert_eq!(found, [[step - 1, 1, 1], [step, step, step], [2 * step, 2, 2]]);
        assert!(all.iter().flat_map(|it| it.payload.iter()).eq(data.iter()));
        assert!(pieces(range, Bytes::new()).all(|it| it.payload.is_empty()));
    }
}
