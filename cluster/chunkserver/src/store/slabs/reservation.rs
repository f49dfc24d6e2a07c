//! Space for changes that are about to be logged, so that no more is promised than there is.
//!
//! The copyset calls this before it logs a change, because a logged entry must be applied. Must
//! not know: the log. A reservation covers only this disk. Of the peers' disks only the reports of
//! the metadata server are known. Nothing here makes a system call. Invariants: `bounded`,
//! `deleting_works`.

use super::{SlabRefusal, Slabs, State};
use crate::store::StoreError;
use crate::store::slab::{SLOT_BYTES, STEP};
use spline_process::resource_shortage::Shortage;
use spline_types::space::{Fill, SpacePriority};
use std::sync::Arc;
use std::sync::atomic::Ordering;

/// How many servers may promise the same space at the same time, because each replica of a copyset
/// may lead others.
const PROMISERS: u64 = 3;

/// Space for a change that is about to be logged. Held until the change was answered.
pub struct Reservation {
    slabs: Arc<Slabs>,
    slots: u64,
}

impl Drop for Reservation {
    fn drop(&mut self) {
        self.slabs.lock().promised -= self.slots;
    }
}

/// What asks for slots. It decides how deep into a full disk's spare they may come from.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Demand {
    /// A change of a chunk.
    Change(SpacePriority),
    /// A fragment that stays, and that a full disk elsewhere or a lost shard waits for.
    Fragment,
    /// The overwrite of a coded part. Its slot is free again once the chunk is coded again.
    Overwrite,
    /// A fragment that frees at least as much of this disk as it takes.
    Recoding,
}

impl From<SpacePriority> for Demand {
    fn from(priority: SpacePriority) -> Self {
        Self::Change(priority)
    }
}

/// The slots that a change must leave to higher priorities, and to changes that are logged already.
#[derive(Clone, Copy)]
struct Kept {
    spare: u64,
    late: u64,
}

impl Slabs {
    /// The most slots that a change should take at once near the end of the space. One such piece
    /// from each of the three leaders fits into what guests may take of the least spare.
    pub const PIECE_SLOTS: u32 = 16;

    /// Reserves `slots` for a change that is about to be logged.
    ///
    /// # Errors
    /// The reason, if there is no room for them. `Busy` if there may be room after other changes
    /// were applied, or after a checkpoint or merge.
    pub fn reserve_for(
        self: &Arc<Self>,
        demand: impl Into<Demand>,
        slots: u64,
    ) -> Result<Reservation, StoreError> {
        let mut state = self.lock();
        let available = self.slots_for(&state, demand.into());
        if slots > available {
            return Err(
                match self.refusal(&state).unwrap_or(SlabRefusal::Short(Shortage::Space)) {
                    SlabRefusal::Short(shortage) if shortage.is_room() && self.expects_room() => {
                        self.asked.store(true, Ordering::Relaxed);
                        StoreError::Busy
                    }
                    why => why.into(),
                },
            );
        }

        // Without other promises a change is always allowed, or the last room could not be used.
        if state.promised > 0 && PROMISERS * (state.promised + slots) > available {
            return Err(StoreError::Busy);
        }
        state.promised += slots;
        Ok(Reservation { slabs: Arc::clone(self), slots })
    }

    /// Whether a change should take its `slots` piece by piece. If the peers promised as much at
    /// the same time, they would together take what it must leave.
    pub fn needs_pieces(&self, demand: impl Into<Demand>, slots: u64) -> bool {
        let piece = u64::from(Self::PIECE_SLOTS);
        slots > piece
            && (piece..PROMISERS * slots).contains(&self.slots_for(&self.lock(), demand.into()))
    }

    /// How many slots of a full disk are open to a priority.
    pub fn reserve_slots(&self, priority: SpacePriority) -> u64 {
        let kept = self.kept_from(priority.into());
        (self.spare - kept.spare) + (self.late - kept.late)
    }

    /// How many slots guests may take through this leader of a peer with `room` bytes, before its
    /// reports show them. `None` if this disk, with `own_room` bytes, is full in time for it.
    pub fn share_of_peer(&self, room: u64, own_room: u64) -> Option<u64> {
        // The peer is taken to keep as many spare slots as this disk.
        let open = room / SLOT_BYTES + self.reserve_slots(SpacePriority::Guest);
        (open < own_room / SLOT_BYTES).then_some((open / PROMISERS).max(Self::PIECE_SLOTS.into()))
    }

    /// How full the disk would be with all that is promised, and with `more` slots.
    pub fn fill_with(&self, more: u64) -> Fill {
        let state = self.lock();
        let all = state.space.all();
        let used = all - state.space.free() - state.lent.len() as u64 + state.promised + more;
        let capacity = self.capacity(&state, state.room.saturating_sub(self.late));
        Fill::of_disk(used * SLOT_BYTES, capacity * SLOT_BYTES, self.spare * SLOT_BYTES)
    }

    /// Whether guests must be refused more space, because there are too few free slots and no more
    /// can be made. The remaining ones are for deletions, and for writes that other replicas have
    /// already accepted.
    pub fn full(&self) -> bool {
        let refusal = self.refusal(&self.lock());
        matches!(refusal, Some(SlabRefusal::Short(shortage)) if shortage.is_room())
    }

    /// Whether the disk is full, but checkpoints or merges may soon end that.
    pub fn is_full_for_now(&self) -> bool {
        let ending = self.ending.load(Ordering::Relaxed);
        let has_enough_soon = self.ordinary_free(&self.lock(), ending) >= self.spare;
        self.full() && (has_enough_soon || self.unmerged.load(Ordering::Relaxed) > 0)
    }

    /// Whether guests are about to need the slots that checkpoints would free. On a disk that stays
    /// nearly full, a few such slots are not worth a checkpoint.
    pub fn needs_ending_slots(&self) -> bool {
        let ending = self.ending.load(Ordering::Relaxed) * SLOT_BYTES;
        let fill = self.fill_with(0);
        ending > 0 && fill.is_nearly_full() && ending >= fill.room()
    }

    /// Whether there are fewer free slots than there should always be.
    pub fn is_scarce(&self) -> bool {
        self.lock().space.free() < self.spare
    }

    /// Returns why guests must be refused more space, if they must.
    fn refusal(&self, state: &State) -> Option<SlabRefusal> {
        state.refused.filter(|_| self.ordinary_free(state, 0) < self.spare)
    }

    /// The free slots, with `more` of them, apart from the late ones. A slab that was made of the
    /// late space must not give guests room.
    pub(super) fn ordinary_free(&self, state: &State, more: u64) -> u64 {
        (state.space.free() + more).saturating_sub(self.late_in_slabs(state))
    }

    /// The slots that there may be apart from the late ones, if slabs may grow by `room`.
    pub(super) fn capacity(&self, state: &State, room: u64) -> u64 {
        self.limit.min(state.space.all().saturating_add(room).saturating_sub(state.late_room_used))
    }

    /// How many of the late slots have become slabs.
    fn late_in_slabs(&self, state: &State) -> u64 {
        state.space.all().saturating_sub(self.limit).max(state.late_room_used).min(self.late)
    }

    /// The first quarter of the spare slots takes the writes that make the disk full.
    fn kept_from(&self, demand: Demand) -> Kept {
        use SpacePriority::{Background, Discard, Guest, Reserve};
        let (spare, late) = (self.spare, self.late);
        match demand {
            Demand::Change(Background | Guest) => Kept { spare: spare * 3 / 4, late },
            Demand::Fragment => Kept { spare: spare * 5 / 8, late: late * 7 / 8 },
            Demand::Change(Discard) => Kept { spare: spare / 2, late: late * 3 / 4 },
            Demand::Overwrite => Kept { spare: spare * 7 / 16, late: late * 5 / 8 },
            Demand::Change(Reserve) | Demand::Recoding => Kept { spare: spare / 8, late: late / 2 },
        }
    }

    /// How many slots a demand may take, free ones and those of slabs that can be made.
    fn slots_for(&self, state: &State, demand: Demand) -> u64 {
        let is_ordinary = matches!(demand, Demand::Change(it) if it <= SpacePriority::Guest);
        if is_ordinary && self.refusal(state).is_some() {
            return 0;
        }

        let kept = self.kept_from(demand);
        let growth = |kept_late: u64| {
            let limit = self.limit.saturating_add(self.late - kept_late);
            let fits = state.room.saturating_sub(kept_late);
            fits.min(limit.saturating_sub(state.space.all())) / u64::from(STEP) * u64::from(STEP)
        };
        // A slab that should have fitted was refused, so the file system's figure is wrong.
        let is_stuck = state.refused.is_some() && growth(self.late) > 0;
        let new = if is_stuck { 0 } else { growth(kept.late) };

        let logged = self.logged.load(Ordering::Relaxed);
        let kept_in_slabs = self.late_in_slabs(state).saturating_sub(self.late - kept.late);
        (state.space.free() + new).saturating_sub((kept.spare + kept_in_slabs).max(logged))
    }
}
