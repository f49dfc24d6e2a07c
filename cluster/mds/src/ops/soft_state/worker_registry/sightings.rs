//! Which workers see which backup stores, by the markers that they report.

use super::{Member, WorkerRegistry};
use crate::ops::soft_state::store_query::{Seen, Sighting};
use crate::state::record::tasks::Location;
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::Instant;

impl Member {
    fn sighting(&self, store: &Location) -> Option<&Sighting> {
        self.sightings.as_ref()?.iter().find(|sighting| sighting.store.is_same_store(store))
    }

    /// A worker of an older build proves nothing, and works as it always has.
    pub(super) fn may_use(&self, store: &Location) -> bool {
        self.sightings.is_none() || self.sighting(store).is_some_and(|it| it.seen.fits(store))
    }

    fn problem(&self, store: &Location) -> Option<&str> {
        // A report from before the last `store add` is about to be replaced.
        self.sighting(store).filter(|it| it.store.marker == store.marker)?.seen.problem(store)
    }
}

impl WorkerRegistry {
    /// Notes what a worker that was just heard sees.
    pub(in crate::ops) fn hear_sightings(&mut self, worker: u64, sightings: Option<Vec<Sighting>>) {
        self.members.entry(worker).and_modify(|member| member.sightings = sightings);
    }

    /// Whether a worker gets tasks and questions for a store.
    pub(in crate::ops) fn may_use(&self, worker: u64, store: &Location) -> bool {
        self.members.get(&worker).is_some_and(|member| member.may_use(store))
    }

    pub(in crate::ops) fn reads_markers(&self, worker: u64) -> bool {
        self.members.get(&worker).is_some_and(|member| member.sightings.is_some())
    }

    /// A worker's last report on a store.
    pub(in crate::ops) fn sighting(&self, worker: u64, store: &Location) -> Option<&Sighting> {
        self.members.get(&worker)?.sighting(store)
    }

    /// The living workers that do not see a store, each with the reason.
    pub(in crate::ops) fn not_seeing(
        &self,
        store: &Location,
        now: Instant,
    ) -> BTreeMap<SocketAddr, &str> {
        self.living_members(now)
            .filter_map(|member| Some((member.worker.address, member.problem(store)?)))
            .collect()
    }

    /// Why all work for a store waits, if workers live and none of them sees it.
    pub(in crate::ops) fn why_unseen(&self, store: &Location, now: Instant) -> Option<String> {
        let is_seen = self.living_members(now).any(|member| member.problem(store).is_none());
        if is_seen || !self.is_settled(now) {
            return None;
        }

        let (worker, problem) = self.not_seeing(store, now).pop_first()?;
        Some(format!(
            "no worker sees backup store {}: start a worker that has it, or mount it; only after \
             a swap of disks run `spline backup store add` again: worker {worker}: {problem}",
            store.name
        ))
    }

    /// One worker for each of the different markers that are found at the place of a store.
    pub(in crate::ops) fn one_for_each_marker(
        &self,
        store: &Location,
        now: Instant,
    ) -> Vec<SocketAddr> {
        let mut workers = BTreeMap::new();
        for member in self.living_members(now) {
            if let Some(Sighting { seen: Seen::Marker(id), .. }) = member.sighting(store)
                && !id.is_empty()
            {
                workers.insert(id, member.worker.address);
            }
        }
        workers.into_values().collect()
    }
}

#[cfg(test)]
mod tests {
    use super::super::QUESTION_SILENCE;
    use super::super::tests::worker;
    use super::*;
    use crate::ops::soft_state::store_query::{Addressee, Question};

    fn store(marker: &str) -> Location {
        Location { name: "s".into(), marker: marker.into(), ..Location::default() }
    }

    /// Workers 0, 1 and so on, which see this.
    fn registry(store: &Location, seen: &[Seen], now: Instant) -> WorkerRegistry {
        let mut registry = WorkerRegistry::new(now);
        for (id, seen) in (0..).zip(seen.iter().cloned()) {
            registry.hear(&worker(id), &[], now).expect("heard");
            let sighting = Sighting { store: store.clone(), seen, has_matched: false };
            registry.hear_sightings(id, Some(vec![sighting]));
        }
        registry
    }

    #[test]
    fn only_a_worker_that_sees_the_store_or_is_older_gets_its_questions() {
        let (store, now) = (store("a"), Instant::now());
        let [right, other, none] = ["a", "b", ""].map(|id| Seen::Marker(id.into()));
        let seen = [right, other, none, Seen::Failure("missing".into()), Seen::Pending];
        let mut registry = registry(&store, &seen, now);
        registry.hear(&worker(5), &[], now).expect("heard");

        for (id, expected) in (0..).zip([true, false, false, false, false, true]) {
            let _asked = registry.ask(store.clone(), Question::ListAll, Addressee::Any);
            assert_eq!(!registry.hand_out(id, now).is_empty(), expected, "worker {id}");
        }

        let later = now + QUESTION_SILENCE;
        assert_eq!(registry.why_unseen(&store, later), None);
        [0, 4, 5].into_iter().for_each(|id| registry.leave(id));
        assert!(registry.why_unseen(&store, later).is_some());
    }

    #[test]
    fn without_a_recorded_id_workers_go_on_and_are_compared() {
        let (store, now) = (store(""), Instant::now());
        let registry = registry(&store, &["a", "a", "b"].map(|id| Seen::Marker(id.into())), now);
        assert!((0..3).all(|id| registry.may_use(id, &store)));
        assert_eq!(registry.one_for_each_marker(&store, now).len(), 2);
    }
}
