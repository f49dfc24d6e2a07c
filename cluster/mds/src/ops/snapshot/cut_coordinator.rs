//! Where a cut leaves its orders for gateways, and finds their answers. One cut at a time has a
//! volume.
//!
//! Called by `cut`, and for each call of a gateway. Soft state: when a cut ends in any way, its
//! orders vanish, and gateways that still hold back answers are told to stop. Must never know: the
//! log, the network.

use spline_types::lock::Mutex;
use spline_types::{Epoch, Era, VolumeId};
use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;
use tokio::sync::broadcast;
use tokio::time::{Instant, timeout_at};

/// Changes that a listener may lag behind: all of the largest cut. Beyond that it looks at the
/// coordinator without need.
const NEWS_MAX: usize = 512;

/// Whether a gateway holds back the answers of a volume, for the cut that began its era. In the
/// order of time.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Hold {
    /// It does not.
    None,
    /// It does, since before the cut.
    Holding,
    /// It did until it was released.
    Released,
    /// It stopped by itself.
    Broken,
}

/// A session as it is, or as it is to be.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct SessionEra {
    /// The volume.
    pub volume: VolumeId,
    /// The session.
    pub epoch: Epoch,
    /// The era of its writes.
    pub era: Era,
    /// Its hold.
    pub hold: Hold,
}

/// The answer to one call of a gateway.
pub(crate) struct Orders {
    /// How sessions are to be.
    pub first: Vec<SessionEra>,
    /// How they are to be once all those orders are executed.
    pub releases: Vec<SessionEra>,
}

#[derive(Default)]
struct Entry {
    order: Option<SessionEra>,
    /// The furthest that the session has come in the era of the order. Reports may be late.
    answer: Option<Hold>,
    /// All orders of its cut.
    group: Arc<[SessionEra]>,
    /// The session that is asked to report, until it or a newer one has.
    probed: Option<Epoch>,
}

impl Entry {
    fn awaits_report(&self, told: &SessionEra) -> bool {
        self.probed.is_some_and(|epoch| epoch <= told.epoch)
    }
}

pub(super) struct CutCoordinator {
    entries: Mutex<HashMap<VolumeId, Entry>>,
    news: broadcast::Sender<VolumeId>,
}

impl Default for CutCoordinator {
    fn default() -> Self {
        Self { entries: Mutex::default(), news: broadcast::Sender::new(NEWS_MAX) }
    }
}

impl CutCoordinator {
    /// Waits until no other cut has any of the volumes.
    pub(super) async fn take(
        &self,
        volumes: BTreeSet<VolumeId>,
        until: Instant,
    ) -> Option<CutPermit<'_>> {
        let mut listener = self.listen(volumes.clone());
        while !self.try_take(&volumes) {
            listener.next(until).await?;
        }
        Some(CutPermit { coordinator: self, volumes })
    }

    fn try_take(&self, volumes: &BTreeSet<VolumeId>) -> bool {
        let mut entries = self.entries.lock();
        let are_free = volumes.iter().all(|volume| !entries.contains_key(volume));
        if are_free {
            entries.extend(volumes.iter().map(|volume| (*volume, Entry::default())));
        }
        are_free
    }

    pub(super) fn is_taken(&self, volume: VolumeId) -> bool {
        self.entries.lock().contains_key(&volume)
    }

    /// Notes that a new call of a gateway has arrived.
    pub(super) fn note_call(&self, sessions: &[SessionEra]) {
        let mut entries = self.entries.lock();
        for told in sessions {
            if let Some(entry) = entries.get_mut(&told.volume).filter(|it| it.awaits_report(told)) {
                entry.probed = None;
                self.announce(told.volume);
            }
        }
    }

    /// Whether a call that waits must be answered, so that its gateway calls again.
    pub(super) fn is_probed(&self, sessions: &[SessionEra]) -> bool {
        let entries = self.entries.lock();
        sessions
            .iter()
            .any(|told| entries.get(&told.volume).is_some_and(|it| it.awaits_report(told)))
    }

    /// Notes how a session is, and tells how it is to be instead. `era` is the volume's, if the
    /// session is its newest.
    pub(super) fn follow(&self, told: SessionEra, era: Option<Era>) -> Option<SessionEra> {
        let plain = |era| SessionEra { era, hold: Hold::None, ..told };
        let unhold = (told.hold == Hold::Holding).then_some(plain(told.era));
        let mut entries = self.entries.lock();
        let Some(entry) = entries.get_mut(&told.volume) else {
            // After a cut that has failed, or a restore.
            return era.filter(|era| *era > told.era).map(plain).or(unhold);
        };
        let Some(order) =
            entry.order.filter(|order| order.epoch == told.epoch && order.era >= told.era)
        else {
            return unhold;
        };
        if told.era == order.era && entry.answer < Some(told.hold) {
            entry.answer = Some(told.hold);
            self.announce(told.volume);
        }
        (told.era < order.era || (told.hold, order.hold) == (Hold::Holding, Hold::Released))
            .then_some(order)
    }

    /// Adds the releases of cuts that have no sessions but those of these orders. Their gateway
    /// knows by itself when all have cut, so its guests wait for no round trip.
    pub(super) fn with_releases(&self, first: Vec<SessionEra>) -> Orders {
        let entries = self.entries.lock();
        let ordered: HashMap<_, _> = first.iter().map(|order| (order.volume, order)).collect();
        let is_whole = |order: &&SessionEra| {
            entries.get(&order.volume).is_some_and(|entry| {
                entry.order == Some(**order)
                    && entry.group.iter().all(|other| ordered.get(&other.volume) == Some(&other))
            })
        };

        let held = first.iter().filter(|order| order.hold == Hold::Holding);
        let releases = held
            .filter(is_whole)
            .map(|order| SessionEra { hold: Hold::Released, ..*order })
            .collect();
        Orders { first, releases }
    }

    /// Hears of all changes about these volumes from now on.
    pub(super) fn listen(&self, volumes: BTreeSet<VolumeId>) -> Listener {
        Listener { news: self.news.subscribe(), volumes }
    }

    fn announce(&self, volume: VolumeId) {
        // Fails only if nobody listens.
        let _ = self.news.send(volume);
    }
}

pub(super) struct Listener {
    news: broadcast::Receiver<VolumeId>,
    volumes: BTreeSet<VolumeId>,
}

impl Listener {
    /// Waits until something may have changed; `None` if the time is up.
    pub(super) async fn next(&mut self, until: Instant) -> Option<()> {
        let change = async {
            while self.news.recv().await.is_ok_and(|volume| !self.volumes.contains(&volume)) {}
        };
        timeout_at(until, change).await.ok()?;
        // The caller's next look covers all that has happened so far.
        self.news = self.news.resubscribe();
        Some(())
    }
}

/// The right to cut some volumes.
pub(super) struct CutPermit<'a> {
    coordinator: &'a CutCoordinator,
    volumes: BTreeSet<VolumeId>,
}

impl CutPermit<'_> {
    /// Replaces the orders, all at once: a gateway gets those for all its volumes in one answer.
    pub(super) fn post(&self, orders: &[SessionEra]) {
        let group: Arc<[_]> = orders.into();
        let mut entries = self.coordinator.entries.lock();
        for volume in &self.volumes {
            let order = orders.iter().find(|order| order.volume == *volume).copied();
            let entry = entries.entry(*volume).or_default();
            let goes_on = entry.order.map(|old| old.era) == order.map(|new| new.era);
            *entry = Entry {
                order,
                answer: entry.answer.filter(|_| goes_on),
                group: Arc::clone(&group),
                probed: None,
            };
            self.coordinator.announce(*volume);
        }
    }

    /// Asks a session to report. A call that waits already does not show that its gateway lives.
    pub(super) fn probe(&self, volume: VolumeId, epoch: Epoch) {
        self.coordinator.entries.lock().entry(volume).or_default().probed = Some(epoch);
        self.coordinator.announce(volume);
    }

    /// Whether a session has reported since its probe.
    pub(super) fn has_reported(&self, volume: VolumeId) -> bool {
        self.coordinator.entries.lock().get(&volume).is_some_and(|it| it.probed.is_none())
    }

    /// The hold of a session, once it has reached the era of its order.
    pub(super) fn answer(&self, volume: VolumeId) -> Option<Hold> {
        self.coordinator.entries.lock().get(&volume)?.answer
    }
}

impl Drop for CutPermit<'_> {
    fn drop(&mut self) {
        let mut entries = self.coordinator.entries.lock();
        for volume in &self.volumes {
            entries.remove(volume);
            self.coordinator.announce(*volume);
        }
    }
}
