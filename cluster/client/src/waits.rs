//! Tells a caller for which copysets its requests wait. Filled by `volume`, read by the worker. Must never know what is done about it.

use spline_types::CopysetId;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::time::Duration;
use tokio::time::Instant;

tokio::task_local! {
    static WAITS: Waits;
}

/// A request that no member of its copyset has served. It counts until it is dropped.
pub(crate) struct Wait {
    copyset: CopysetId,
    since: Instant,
}

/// The requests of one piece of work that wait. Clones share them.
#[derive(Clone, Debug, Default)]
pub struct Waits(Arc<Mutex<Vec<Weak<Wait>>>>);

impl Waits {
    /// Runs `work`, and notes the waits of all its requests. Those of tasks that it spawns are not seen.
    pub fn watch<F: Future>(&self, work: F) -> impl Future<Output = F::Output> + use<F> {
        WAITS.scope(self.clone(), work)
    }

    /// The copyset of each request that waits, and how long ago it began.
    pub fn all(&self) -> Vec<(CopysetId, Duration)> {
        self.list()
            .iter()
            .filter_map(Weak::upgrade)
            .map(|wait| (wait.copyset, wait.since.elapsed()))
            .collect()
    }

    fn list(&self) -> MutexGuard<'_, Vec<Weak<Wait>>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Wait {
    /// `None` if nobody watches.
    pub(crate) fn begin(copyset: CopysetId, since: Instant) -> Option<Arc<Self>> {
        let note = |waits: &Waits| {
            let (wait, mut list) = (Arc::new(Self { copyset, since }), waits.list());
            list.retain(|earlier| earlier.strong_count() > 0);
            list.push(Arc::downgrade(&wait));
            wait
        };
        WAITS.try_with(note).ok()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::volume::Span;
    use crate::volume::tests::{Does, session};
    use spline_types::{ChunkId, ChunkIndex, ChunkOp, ChunkRange, OnUnavailable, VolumeId};

    #[tokio::test(start_paused = true)]
    async fn a_request_shows_its_copyset_until_it_is_answered() {
        let (session, waits) = (session(OnUnavailable::Wait, [Does::Serves; 3]), Waits::default());
        let (copyset, time) = (CopysetId::new(7), Duration::from_secs(20));
        let chunk = ChunkId { volume: VolumeId::new(1), index: ChunkIndex::new(0) };
        let span = Span { copyset, chunk, op: ChunkOp::Discard, range: ChunkRange::whole() };
        session.network.silent.lock().expect("whole").insert(copyset);

        let mut request = std::pin::pin!(waits.watch(session.execute(span, Vec::new())));
        assert!(tokio::time::timeout(time, &mut request).await.is_err());
        assert_eq!(waits.all(), [(copyset, time)]);

        session.network.silent.lock().expect("whole").clear();
        request.await.expect("served");
        assert_eq!(waits.all(), []);
    }
}
