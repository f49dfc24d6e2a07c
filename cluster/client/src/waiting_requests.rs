//! The requests that wait for the cluster. Filled by `volume`; read by the worker, and for the
//! cluster's status. Must never know what is done about them.

use spline_types::lock::Mutex;
use spline_types::{ChunkserverId, CopysetId, VolumeId};
use std::collections::HashSet;
use std::sync::{Arc, Weak};
use std::time::Duration;
use tokio::time::Instant;

tokio::task_local! {
    static WAITS: Waits;
    /// The wait that the request of this task began in the fast path.
    static EARLIER: Option<Arc<Wait>>;
}

/// A request whose first attempt has failed. It counts until it is dropped.
#[derive(Debug)]
pub(crate) struct Wait {
    volume: VolumeId,
    copyset: Option<CopysetId>,
    since: Instant,
    silent: Mutex<Option<SilentServer>>,
}

/// A chunkserver that has given a request no answer.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct SilentServer {
    /// Its id.
    pub chunkserver: ChunkserverId,
    /// There was no connection to it.
    pub is_unreached: bool,
}

/// The oldest request of a volume that waits.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct VolumeWait {
    /// The volume.
    pub volume: VolumeId,
    /// Since the request began.
    pub time: Duration,
    /// Its copyset; `None` if it waits for a metadata server.
    pub copyset: Option<CopysetId>,
    /// The last chunkserver that has not answered it.
    pub silent: Option<SilentServer>,
}

/// Some requests that wait. Clones share them.
#[derive(Clone, Debug, Default)]
pub struct Waits(Arc<Mutex<Vec<Weak<Wait>>>>);

impl Waits {
    /// Runs `work`, and notes the waits of all its requests. Those of tasks that it spawns are not
    /// seen.
    pub fn watch<F: Future>(&self, work: F) -> impl Future<Output = F::Output> + use<F> {
        WAITS.scope(self.clone(), work)
    }

    /// The copyset of each request that waits for one, and how long ago it began.
    pub fn all(&self) -> Vec<(CopysetId, Duration)> {
        self.current()
            .iter()
            .filter_map(|wait| Some((wait.copyset?, wait.since.elapsed())))
            .collect()
    }

    /// The oldest request of each volume, the longest wait first.
    pub fn by_volume(&self) -> Vec<VolumeWait> {
        let mut all = self.current();
        all.sort_by_key(|wait| wait.since);
        let mut seen = HashSet::new();
        let oldest = all.iter().filter(|wait| seen.insert(wait.volume));
        oldest
            .map(|wait| VolumeWait {
                volume: wait.volume,
                time: wait.since.elapsed(),
                copyset: wait.copyset,
                silent: *wait.silent.lock(),
            })
            .collect()
    }

    /// Notes a wait here, and for whoever [watches](Self::watch) this task.
    pub(crate) fn begin(
        &self,
        volume: VolumeId,
        copyset: Option<CopysetId>,
        since: Instant,
    ) -> Arc<Wait> {
        let earlier = EARLIER.try_with(Option::clone).ok().flatten();
        if let Some(wait) = earlier.filter(|it| (it.volume, it.copyset) == (volume, copyset)) {
            return wait;
        }

        let wait = Arc::new(Wait { volume, copyset, since, silent: Mutex::default() });
        self.add(&wait);
        // Usually nobody watches.
        let _ = WAITS.try_with(|watcher| watcher.add(&wait));
        wait
    }

    fn add(&self, wait: &Arc<Wait>) {
        let mut list = self.0.lock();
        // Not each time, because thousands begin together when a leader fails.
        if list.len() == list.capacity() {
            list.retain(|earlier| earlier.strong_count() > 0);
            let waiting = list.len();
            list.reserve(waiting);
        }
        list.push(Arc::downgrade(wait));
    }

    fn current(&self) -> Vec<Arc<Wait>> {
        let mut list = self.0.lock();
        list.retain(|wait| wait.strong_count() > 0);
        list.iter().filter_map(Weak::upgrade).collect()
    }
}

impl Wait {
    /// Runs the rest of a request, whose further failures are noted in `earlier`. A second wait
    /// would be younger, so the status would keep naming the first cause.
    pub(crate) fn resume<F: Future>(
        earlier: Option<Arc<Self>>,
        rest: F,
    ) -> impl Future<Output = F::Output> {
        EARLIER.scope(earlier, rest)
    }

    pub(crate) fn note(&self, silent: SilentServer) {
        *self.silent.lock() = Some(silent);
    }

    pub(crate) fn note_answer(&self, from: ChunkserverId) {
        self.silent.lock().take_if(|silent| silent.chunkserver == from);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::span::Span;
    use crate::volume::tests::{Behaviour, session};
    use spline_types::{ChunkId, ChunkIndex, ChunkOp, ChunkRange, OnUnavailable};

    #[test]
    fn a_chunkserver_counts_as_silent_until_it_answers_itself() {
        let wait = Waits::default().begin(VolumeId::new(1), None, Instant::now());
        wait.note(SilentServer { chunkserver: ChunkserverId::new(1), is_unreached: true });

        let is_silent_after = |id| {
            wait.note_answer(ChunkserverId::new(id));
            wait.silent.lock().is_some()
        };
        assert_eq!([2, 1].map(is_silent_after), [true, false]);
    }

    #[tokio::test(start_paused = true)]
    async fn a_resumed_request_shows_its_whole_wait_and_its_latest_cause() {
        let (waits, volume, copyset) = (Waits::default(), VolumeId::new(1), CopysetId::new(7));
        let silent =
            |is_unreached| SilentServer { chunkserver: ChunkserverId::new(1), is_unreached };
        let first = waits.begin(volume, Some(copyset), Instant::now());
        first.note(silent(false));

        let time = Duration::from_secs(1);
        let rest = async {
            tokio::time::sleep(time).await;
            let wait = waits.begin(volume, Some(copyset), Instant::now());
            wait.note(silent(true));
            waits.by_volume()
        };
        let [oldest] = Wait::resume(Some(first), rest).await[..] else { panic!("one waits") };
        assert_eq!((oldest.time, oldest.silent), (time, Some(silent(true))));
    }

    #[tokio::test(start_paused = true)]
    async fn a_request_shows_its_copyset_until_it_is_answered() {
        let (session, waits) =
            (session(OnUnavailable::Wait, [Behaviour::Serves; 3]), Waits::default());
        let (copyset, time) = (CopysetId::new(7), Duration::from_secs(20));
        let chunk = ChunkId { volume: VolumeId::new(1), index: ChunkIndex::new(0) };
        let span = Span { copyset, chunk, op: ChunkOp::Discard, range: ChunkRange::whole() };
        session.network.silent.lock().insert(copyset);

        let mut request = std::pin::pin!(waits.watch(session.execute(span, Vec::new())));
        assert!(tokio::time::timeout(time, &mut request).await.is_err());
        assert_eq!(waits.all(), [(copyset, time)]);
        let [oldest] = session.waits.by_volume()[..] else { panic!("one volume waits") };
        assert_eq!((oldest.copyset, oldest.time), (Some(copyset), time));

        session.network.silent.lock().clear();
        request.await.expect("served");
        assert_eq!((waits.all(), session.waits.by_volume()), (vec![], vec![]));
    }
}
