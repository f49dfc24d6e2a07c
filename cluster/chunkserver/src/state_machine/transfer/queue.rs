//! Decides which of the transfers to one disk may take space.
//!
//! Called by [`super::admission`]. Pure. Must not know: chunks, who sends. Invariants:
//! `catches_up`, `background_never_fills`.
//!
//! A transfer runs only if all that it lacks fits beside what the running ones lack, so none waits
//! for space that another holds. The others wait in a queue. One may overtake those before it only
//! if there is room for them too, if they would not fit even alone, or if their senders are silent.

use spline_types::space::{Fill, TransferSpace};
use std::collections::BTreeMap;
use std::time::Duration;
use tokio::time::Instant;

/// A transfer leaves the queue if its sender does not ask for this long.
const ASK_LIMIT: Duration = Duration::from_secs(30);
/// The same after its turn has come. The sender then makes a manifest first. Or it is dead, so
/// after [`ASK_LIMIT`] the transfer keeps only its place, and no room.
const MANIFEST_LIMIT: Duration = Duration::from_secs(600);
/// Time for checkpoints and merges to free slots, before a need is reported as too large.
const FREEING_WAIT: Duration = Duration::from_secs(15);
/// The same on a full disk. It frees slots without a pause, and its guests wait meanwhile.
const FULL_FREEING_WAIT: Duration = Duration::from_secs(5);
/// Time for the scheduler to replace a replica whose transfer is too large. The transfer may then
/// use all room of the guests. A replica that its quorum needs can not be replaced, and waits only
/// for [`FREEING_WAIT`].
const REPLACEMENT_WAIT: Duration = Duration::from_secs(90);
/// A need that is too large is counted again after this time, because data may have been deleted.
const RECOUNT_EVERY: Duration = Duration::from_secs(20);
/// But a disk spends only one in so many parts of its time on each such count.
const RECOUNT_SHARE: u32 = 20;
/// How long an interrupted transfer keeps data that is in the way: enough for an election.
const RESUME_WAIT: Duration = Duration::from_secs(5);
/// How long it keeps other data: enough for the reboot of a sender.
const ABANDONED_AFTER: Duration = Duration::from_secs(600);

/// The space of a transfer, in bytes of whole slots.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(super) struct Need {
    /// Has yet to arrive.
    pub(super) missing: u64,
    /// Has arrived.
    pub(super) held: u64,
    /// Old data of the replica that is freed at the end.
    pub(super) replaced: u64,
    /// The replica has applied log entries since `replaced` was counted.
    pub(super) has_applied: bool,
}

impl Need {
    /// Whether new data lies beside old data for a while.
    fn is_temporary(self) -> bool {
        self.replaced > 0 || self.has_applied
    }

    /// The need after all that has arrived was dropped.
    fn emptied(self) -> Self {
        Self { missing: self.missing + self.held, held: 0, ..self }
    }
}

/// What a comparison of a manifest has found.
#[derive(Clone, Copy, Debug)]
pub(super) struct Request {
    /// The number of the transfer among those of its replica.
    pub(super) transfer: u64,
    pub(super) need: Need,
    /// Whether no item is missing.
    pub(super) is_complete: bool,
    /// The time that the comparison took.
    pub(super) took: Duration,
}

#[derive(Clone, Copy, Debug)]
struct Claim {
    /// Its place in the queue.
    place: u64,
    need: Need,
    stage: Stage,
    /// Whether it runs because [`REPLACEMENT_WAIT`] is over.
    is_last_resort: bool,
    /// Whether its copyset has no quorum without it, as its sender last said.
    is_needed: bool,
}

impl Claim {
    /// Whether it waits, and its sender has asked lately.
    fn is_asking(self, now: Instant) -> bool {
        matches!(self.stage, Stage::Waiting(wait) if now < wait.asked + ASK_LIMIT)
    }
}

#[derive(Clone, Copy, Debug)]
enum Stage {
    Waiting(Wait),
    Running {
        transfer: u64,
        is_complete: bool,
    },
    /// It keeps its data and its room for a while, so that the next one can go on.
    Interrupted(Instant),
}

#[derive(Clone, Copy, Debug)]
struct Wait {
    asked: Instant,
    expires: Instant,
    recount_at: Instant,
    /// Since when it would not fit even alone.
    too_large_since: Option<Instant>,
    /// Whether guests had no room left when its sender last asked.
    is_disk_full: bool,
}

impl Wait {
    fn never_fits(self, now: Instant) -> bool {
        self.is_too_large_for(if self.is_disk_full { FULL_FREEING_WAIT } else { FREEING_WAIT }, now)
    }

    fn is_too_large_for(self, time: Duration, now: Instant) -> bool {
        self.too_large_since.is_some_and(|since| since + time <= now)
    }
}

/// The transfers to one disk, by a number of their replica.
#[derive(Default)]
pub(super) struct TransferQueue {
    claims: BTreeMap<u64, Claim>,
    places: u64,
    /// The bytes that the disk keeps from guests.
    spare: u64,
}

impl TransferQueue {
    /// That of a disk with so many spare bytes.
    pub(super) fn new(spare: u64) -> Self {
        Self { spare, ..Self::default() }
    }

    /// Notes whether the quorum of a copyset waits for its replica.
    pub(super) fn note_needed(&mut self, replica: u64, is_needed: bool) {
        if let Some(claim) = self.claims.get_mut(&replica) {
            claim.is_needed = is_needed;
        }
    }

    /// Notes that a sender asks. Returns the need for which it must still wait, if any.
    pub(super) fn ask(&mut self, replica: u64, fill: Fill, now: Instant) -> Option<Need> {
        self.expire(now);
        let mut claim = *self.claims.get(&replica)?;
        let Stage::Waiting(mut wait) = claim.stage else { return None };

        let is_too_large = !self.fits_alone(claim.need, self.settled(replica, fill));
        // While guests wait for the quorum, a moment with room does not begin the wait again.
        let earlier = wait.too_large_since.filter(|_| is_too_large || claim.is_needed);
        wait.too_large_since = earlier.or(is_too_large.then_some(now));
        wait.is_disk_full = fill.room() == 0;
        claim.stage = Stage::Waiting(wait);
        let is_called =
            self.may_run(replica, claim, fill, now) || (is_too_large && wait.recount_at <= now);

        wait.asked = now;
        wait.expires = now + if is_called { MANIFEST_LIMIT } else { ASK_LIMIT };
        self.claims.insert(replica, Claim { stage: Stage::Waiting(wait), ..claim });
        (!is_called).then_some(claim.need)
    }

    /// Admits a transfer, or puts it into the queue. It must then drop what it holds.
    pub(super) fn admit(
        &mut self,
        replica: u64,
        Request { transfer, need, is_complete, took }: Request,
        fill: Fill,
        now: Instant,
    ) -> bool {
        self.expire(now);
        let claim = Claim { need, ..self.claim(replica, now) };
        let fits = self.fits(replica, claim, fill, now);
        // One that its quorum has awaited for long must not give way when the disk fills again.
        let is_last_resort =
            (claim.is_needed || !fits) && self.is_last_resort(replica, claim, fill, now);
        let is_admitted = fits || is_last_resort;

        if is_admitted {
            let stage = Stage::Running { transfer, is_complete };
            self.claims.insert(replica, Claim { stage, is_last_resort, ..claim });
        } else {
            self.enqueue(replica, claim, RECOUNT_EVERY.max(took * RECOUNT_SHARE), now);
        }
        is_admitted
    }

    /// Notes that an item takes so many bytes. Returns false if its transfer must give way.
    pub(super) fn take(&mut self, replica: u64, bytes: u64, fill: Fill) -> bool {
        let is_pressed = self.claims.get(&replica).is_some_and(|it| self.is_pressed(*it, fill));
        let room = self.lasting_room(fill);
        let Some(claim) = self.claims.get_mut(&replica) else { return false };
        if bytes > room || is_pressed {
            // The sender's data may have grown since its manifest.
            claim.need.missing = claim.need.missing.max(bytes);
            return false;
        }
        claim.need.missing = claim.need.missing.saturating_sub(bytes);
        claim.need.held += bytes;
        true
    }

    /// Notes that all items have arrived. Raft may install them at any moment, and can not take
    /// that back, so the transfer gives way no more.
    pub(super) fn complete(&mut self, replica: u64) {
        if let Some(Claim { stage: Stage::Running { is_complete, .. }, need, .. }) =
            self.claims.get_mut(&replica)
        {
            (*is_complete, need.missing) = (true, 0);
        }
    }

    /// Notes that the replica applies log entries, as it does if a new leader still has them. What
    /// they write lies beside the transfer's data, even if the replica was empty at first.
    pub(super) fn note_applying(&mut self, replica: u64) {
        if let Some(claim) = self.claims.get_mut(&replica) {
            claim.need.has_applied = true;
        }
    }

    /// Notes that nothing more comes of a transfer.
    pub(super) fn interrupt(&mut self, replica: u64, ended: u64, now: Instant) {
        if let Some(claim) = self.claims.get_mut(&replica)
            && matches!(claim.stage, Stage::Running { transfer, .. } if transfer == ended)
        {
            claim.stage = Stage::Interrupted(now);
        }
    }

    /// Notes data of a transfer that was not admitted by this process.
    pub(super) fn note_leftovers(&mut self, replica: u64, need: Need, now: Instant) {
        let claim = self.claim(replica, now);
        self.claims.insert(replica, Claim { need, stage: Stage::Interrupted(now), ..claim });
    }

    /// Whether a replica must drop what has arrived.
    pub(super) fn must_give_way(&mut self, replica: u64, fill: Fill, now: Instant) -> bool {
        self.expire(now);
        let Some(claim) = self.claims.get(&replica).copied() else { return false };
        match claim.stage {
            Stage::Waiting(_) | Stage::Running { is_complete: true, .. } => false,
            Stage::Running { .. } => self.is_pressed(claim, fill),
            Stage::Interrupted(since) => {
                let is_in_the_way = || fill.is_critical() || self.waits_for_interrupted(fill, now);
                self.is_pressed(claim, fill)
                    || since + ABANDONED_AFTER <= now
                    || (since + RESUME_WAIT <= now && is_in_the_way())
            }
        }
    }

    /// Notes that a replica has dropped what had arrived. A running transfer keeps its place.
    pub(super) fn give_way(&mut self, replica: u64, now: Instant) {
        if let Some(claim) = self.claims.remove(&replica)
            && matches!(claim.stage, Stage::Running { .. })
        {
            self.enqueue(replica, claim, RECOUNT_EVERY, now);
        }
    }

    /// Forgets the transfer of a replica.
    pub(super) fn remove(&mut self, replica: u64) {
        self.claims.remove(&replica);
    }

    /// Whether a replica's transfer is running or interrupted.
    pub(super) fn is_admitted(&self, replica: u64) -> bool {
        self.claims.get(&replica).is_some_and(|claim| !matches!(claim.stage, Stage::Waiting(_)))
    }

    /// Whether any transfer waits.
    pub(super) fn has_queue(&self, now: Instant) -> bool {
        self.claims.keys().any(|replica| self.space(*replica, now).awaited > 0)
    }

    /// What a replica reports.
    pub(super) fn space(&self, replica: u64, now: Instant) -> TransferSpace {
        let Some(Claim { need, stage, .. }) = self.claims.get(&replica) else {
            return TransferSpace::default();
        };
        match stage {
            Stage::Waiting(wait) if wait.expires <= now => TransferSpace::default(),
            Stage::Waiting(wait) => {
                TransferSpace { held: 0, awaited: need.missing, never_fits: wait.never_fits(now) }
            }
            _ => TransferSpace { held: need.held, ..TransferSpace::default() },
        }
    }

    /// The claim of a replica, or one at the end of the queue.
    fn claim(&mut self, replica: u64, now: Instant) -> Claim {
        self.places += 1;
        self.claims.get(&replica).copied().unwrap_or(Claim {
            place: self.places,
            need: Need::default(),
            stage: Stage::Interrupted(now),
            is_last_resort: false,
            is_needed: false,
        })
    }

    fn enqueue(&mut self, replica: u64, claim: Claim, recount_after: Duration, now: Instant) {
        let too_large_since =
            if let Stage::Waiting(wait) = claim.stage { wait.too_large_since } else { None };
        let (expires, recount_at) = (now + ASK_LIMIT, now + recount_after);
        let wait = Wait { asked: now, expires, recount_at, too_large_since, is_disk_full: false };
        let (need, stage) = (claim.need.emptied(), Stage::Waiting(wait));
        self.claims.insert(replica, Claim { need, stage, is_last_resort: false, ..claim });
    }

    fn expire(&mut self, now: Instant) {
        self.claims
            .retain(|_, it| !matches!(it.stage, Stage::Waiting(wait) if wait.expires <= now));
    }

    fn others(&self, replica: u64) -> impl Iterator<Item = &Claim> {
        self.claims.iter().filter(move |(other, _)| **other != replica).map(|(_, claim)| claim)
    }

    /// The fill after the transfers of all other replicas have ended.
    fn settled(&self, replica: u64, fill: Fill) -> Fill {
        let after = |used: u64, Claim { need, stage, .. }: &Claim| match stage {
            Stage::Waiting(_) => used,
            Stage::Running { .. } => (used + need.missing).saturating_sub(need.replaced),
            Stage::Interrupted(_) => used.saturating_sub(need.held),
        };
        Fill { used: self.others(replica).fold(fill.used, after), ..fill }
    }

    /// Whether a waiting transfer could run if the interrupted ones were dropped, and only then.
    fn waits_for_interrupted(&self, fill: Fill, now: Instant) -> bool {
        let (mut without, mut freed) = (Self::new(self.spare), fill);
        for (replica, claim) in &self.claims {
            if matches!(claim.stage, Stage::Interrupted(_)) {
                freed.used = freed.used.saturating_sub(claim.need.held);
            } else {
                without.claims.insert(*replica, *claim);
            }
        }

        self.claims.iter().any(|(replica, claim)| {
            claim.is_asking(now)
                && !self.may_run(*replica, *claim, fill, now)
                && without.may_run(*replica, *claim, freed, now)
        })
    }

    fn may_run(&self, replica: u64, claim: Claim, fill: Fill, now: Instant) -> bool {
        self.fits(replica, claim, fill, now) || self.is_last_resort(replica, claim, fill, now)
    }

    fn fits(&self, replica: u64, claim: Claim, fill: Fill, now: Instant) -> bool {
        let settled = self.settled(replica, fill);
        // One that goes on after an interruption has had its turn.
        let is_ahead = |other: &&Claim| {
            !matches!(other.stage, Stage::Waiting(_))
                || (claim.need.held == 0
                    && other.place < claim.place
                    && other.is_asking(now)
                    && self.fits_alone(other.need, settled))
        };

        let (mut missing, mut is_temporary) = (claim.need.missing, claim.need.is_temporary());
        for other in self.others(replica).filter(is_ahead) {
            missing += other.need.missing;
            // Beyond their limit they would have to give way.
            is_temporary |= other.need.is_temporary();
        }
        let room = match is_temporary {
            true => fill.room_beside_old(self.held_beside_old()),
            false => self.lasting_room(fill),
        };
        claim.need.missing == 0 || missing <= room
    }

    fn fits_alone(&self, need: Need, fill: Fill) -> bool {
        need.missing
            <= if need.is_temporary() { fill.room_beside_old(0) } else { self.lasting_room(fill) }
    }

    /// The room for data that the peers have too.
    fn lasting_room(&self, fill: Fill) -> u64 {
        Fill::for_replicas(fill.used, fill.limit + self.spare, self.spare).room()
    }

    fn held_beside_old(&self) -> u64 {
        let needs = self.claims.values().map(|claim| claim.need);
        needs.filter(|need| need.is_temporary()).map(|need| need.held).sum()
    }

    fn is_last_resort(&self, replica: u64, claim: Claim, fill: Fill, now: Instant) -> bool {
        let patience = if claim.is_needed { FREEING_WAIT } else { REPLACEMENT_WAIT };
        let is_overdue = match claim.stage {
            Stage::Waiting(wait) => wait.is_too_large_for(patience, now),
            _ => claim.is_last_resort,
        };
        let is_alone = self.others(replica).all(|other| matches!(other.stage, Stage::Waiting(_)));
        is_overdue && is_alone && claim.need.missing < self.lasting_room(fill)
    }

    /// Whether guests need the space that a transfer holds for a while.
    fn is_pressed(&self, claim: Claim, fill: Fill) -> bool {
        if claim.is_last_resort {
            return self.lasting_room(fill) <= claim.need.missing;
        }
        claim.need.is_temporary() && fill.needs_back(self.held_beside_old())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn fill(used: u64) -> Fill {
        Fill { used, limit: 1000 }
    }

    fn request(missing: u64, replaced: u64) -> Request {
        let need = Need { missing, replaced, ..Need::default() };
        Request { transfer: 1, need, is_complete: false, took: Duration::ZERO }
    }

    #[test]
    fn a_transfer_to_an_empty_replica_gives_way_once_the_log_fills_that() {
        let (mut queue, now) = (TransferQueue::default(), Instant::now());
        assert!(queue.admit(1, request(600, 0), fill(0), now));
        assert!(queue.take(1, 500, fill(0)));
        assert!(!queue.must_give_way(1, fill(990), now), "its data is all that the replica has");

        queue.note_applying(1);
        assert!(!queue.must_give_way(1, fill(900), now));
        assert!(queue.must_give_way(1, fill(990), now));
    }

    #[test]
    fn a_need_is_reported_as_too_large_earlier_on_a_full_disk() {
        for (used, never_fits) in [(990, false), (1000, true)] {
            let (mut queue, now) = (TransferQueue::default(), Instant::now());
            assert!(!queue.admit(1, request(300, 300), fill(used), now));
            assert!(queue.ask(1, fill(used), now).is_some());
            assert_eq!(queue.space(1, now + FULL_FREEING_WAIT).never_fits, never_fits);
        }
    }

    #[test]
    fn small_transfers_do_not_overtake_a_large_one_that_needs_their_room() {
        let (mut queue, now) = (TransferQueue::default(), Instant::now());
        assert!(queue.admit(1, request(200, 200), fill(600), now));
        assert!(!queue.admit(2, request(300, 300), fill(600), now));
        assert!(
            !queue.admit(3, request(100, 100), fill(600), now),
            "it would fit beside the first"
        );

        assert!(queue.take(1, 200, fill(600)));
        assert!(queue.ask(2, fill(800), now).is_some());
        assert!(!queue.space(2, now + FREEING_WAIT).never_fits, "the first gives its room back");

        queue.remove(1);
        assert!(queue.ask(3, fill(600), now).is_some());
        assert_eq!(queue.ask(2, fill(600), now), None);
        assert!(queue.admit(2, request(300, 300), fill(600), now));
    }

    #[test]
    fn a_sender_that_asks_no_more_holds_up_nobody() {
        let (mut queue, now) = (TransferQueue::default(), Instant::now());
        assert!(!queue.admit(1, request(300, 300), fill(900), now));
        assert!(!queue.admit(2, request(100, 100), fill(600), now));
        assert!(queue.admit(2, request(100, 100), fill(600), now + ASK_LIMIT));
    }

    #[test]
    fn a_sender_that_dies_in_its_turn_keeps_its_place_but_no_room() {
        let (mut queue, now) = (TransferQueue::default(), Instant::now());
        assert!(!queue.admit(1, request(300, 300), fill(900), now));
        assert_eq!(queue.ask(1, fill(600), now), None);
        assert!(!queue.admit(2, request(100, 100), fill(600), now + ASK_LIMIT / 2));

        let later = now + ASK_LIMIT;
        assert_eq!(queue.ask(2, fill(600), later), None);
        assert_eq!(queue.ask(1, fill(600), later), None, "its manifest took long");
        assert!(queue.ask(2, fill(600), later).is_some());
    }

    #[test]
    fn a_transfer_that_its_quorum_needs_does_not_wait_for_a_replacement() {
        for is_needed in [false, true] {
            let (mut queue, now) = (TransferQueue::default(), Instant::now());
            assert!(!queue.admit(1, request(80, 80), fill(900), now));
            queue.note_needed(1, is_needed);
            assert!(queue.ask(1, fill(900), now).is_some());

            // The room is gone again before the manifest arrives.
            let between = now + FREEING_WAIT / 2;
            assert_eq!(queue.ask(1, fill(600), between), None);
            assert!(!queue.admit(1, request(80, 80), fill(900), between));

            let later = now + FREEING_WAIT;
            assert_eq!(queue.ask(1, fill(900), later).is_none(), is_needed);
            assert_eq!(queue.admit(1, request(80, 80), fill(900), later), is_needed);
        }
    }

    #[test]
    fn an_overdue_transfer_that_its_quorum_needs_does_not_give_way() {
        let (mut queue, now) = (TransferQueue::default(), Instant::now());
        assert!(!queue.admit(1, request(80, 80), fill(900), now));
        queue.note_needed(1, true);
        assert!(queue.ask(1, fill(900), now).is_some());

        assert!(queue.admit(1, request(80, 80), fill(600), now + FREEING_WAIT));
        assert!(queue.take(1, 70, fill(600)));
        assert!(!queue.must_give_way(1, fill(980), now + FREEING_WAIT));
    }

    #[test]
    fn an_interrupted_transfer_stays_if_its_space_helps_no_waiting_one() {
        let (mut queue, now) = (TransferQueue::default(), Instant::now());
        assert!(queue.admit(1, request(100, 100), fill(600), now));
        assert!(queue.take(1, 50, fill(600)));
        queue.interrupt(1, 1, now);

        assert!(!queue.admit(2, request(351, 351), fill(650), now));
        assert!(!queue.must_give_way(1, fill(650), now + RESUME_WAIT));
        assert!(!queue.admit(3, request(350, 350), fill(650), now));
        assert!(queue.must_give_way(1, fill(650), now + RESUME_WAIT));
    }

    #[test]
    fn only_lasting_data_may_go_up_to_the_limit_of_guests() {
        let (mut queue, now) = (TransferQueue::default(), Instant::now());
        assert!(!queue.admit(1, request(100, 100), fill(900), now));
        assert!(queue.admit(2, request(100, 0), fill(900), now));
        assert!(queue.take(2, 90, fill(900)));
        assert!(!queue.must_give_way(2, fill(990), now));
        assert!(!queue.take(2, 10, fill(995)), "guests have taken its room");
    }

    #[test]
    fn near_the_limit_new_data_beside_old_may_take_half_of_what_is_left() {
        let (mut queue, now) = (TransferQueue::default(), Instant::now());
        assert!(queue.admit(1, request(15, 15), fill(960), now));
        assert!(queue.take(1, 15, fill(960)));
        assert!(queue.admit(2, request(5, 5), fill(975), now));
        assert!(!queue.admit(3, request(1, 1), fill(975), now));
    }

    #[test]
    fn a_replica_may_pass_the_limit_as_far_as_its_full_peers_have() {
        let now = Instant::now();
        let is_admitted = |bytes| TransferQueue::new(20).admit(1, request(bytes, 0), fill(0), now);
        assert_eq!([1010, 1011].map(is_admitted), [true, false]);
    }

    #[test]
    fn a_need_that_is_too_large_is_reported_counted_again_and_at_last_admitted() {
        let (mut queue, start) = (TransferQueue::default(), Instant::now());
        assert!(!queue.admit(1, request(80, 80), fill(900), start));
        assert!(queue.ask(1, fill(900), start).is_some());
        assert!(!queue.space(1, start).never_fits);
        let reported = TransferSpace { held: 0, awaited: 80, never_fits: true };
        assert_eq!(queue.space(1, start + FREEING_WAIT), reported);

        let later = start + RECOUNT_EVERY;
        assert_eq!(queue.ask(1, fill(900), later), None);
        assert!(!queue.admit(1, request(80, 80), fill(900), later));
        assert!(queue.ask(1, fill(900), later).is_some());
        assert_eq!(queue.space(1, later), reported);

        let last = start + REPLACEMENT_WAIT;
        assert_eq!(queue.ask(1, fill(900), later + RECOUNT_EVERY), None);
        assert!(queue.admit(1, request(80, 80), fill(900), last));
        assert!(queue.take(1, 70, fill(900)));
        assert_eq!([970, 990].map(|used| queue.must_give_way(1, fill(used), last)), [false, true]);
    }

    #[test]
    fn a_transfer_gives_way_to_guests_unless_raft_may_be_installing_it() {
        let (mut queue, now) = (TransferQueue::default(), Instant::now());
        assert!(queue.admit(1, request(50, 50), fill(900), now));
        assert!(queue.take(1, 40, fill(900)));
        assert_eq!([979, 980].map(|used| queue.must_give_way(1, fill(used), now)), [false, true]);
        queue.complete(1);
        assert!(!queue.must_give_way(1, fill(1000), now));
        queue.interrupt(1, 1, now);
        assert!(queue.must_give_way(1, fill(1000), now));
    }

    #[test]
    fn an_interrupted_transfer_is_dropped_soon_only_if_it_is_in_the_way() {
        let (mut queue, now) = (TransferQueue::default(), Instant::now());
        assert!(queue.admit(1, request(300, 300), fill(600), now));
        queue.interrupt(1, 1, now);
        assert!(!queue.must_give_way(1, fill(600), now + RESUME_WAIT));
        assert!(queue.must_give_way(1, fill(600), now + ABANDONED_AFTER));

        assert!(!queue.admit(2, request(300, 300), fill(600), now));
        assert!(!queue.must_give_way(1, fill(600), now));
        assert!(queue.must_give_way(1, fill(600), now + RESUME_WAIT));
    }
}
