//! Admits records to the log only if they fit into the segments that exist. Whether another segment
//! can be made is known only once it exists. Usually the existing ones have several times the room
//! that is needed.
//!
//! Called by `group_log` for this host's proposals and by `request_quota` for requests of
//! peers. The log's state reports how much room there is. A record that waited in the queue for
//! room would delay everything that is applied after it, including the checkpoints that make room.
//! So it must not get into the queue.

use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use tokio::sync::Notify;

/// Counts the bytes that were admitted and are not written yet.
pub(super) struct Admission {
    /// Bytes of the disk's sectors.
    sector: u64,
    under_way: AtomicU64,
    /// Most admitted bytes, and most bytes of a single entry when nothing else is admitted.
    limit: AtomicU64,
    alone: AtomicU64,
    /// Notifies one waiting caller that there may be room.
    changed: Notify,
}

/// Permission to write some bytes. Held until they are written or given up.
pub struct AdmissionPermit {
    admission: Arc<Admission>,
    bytes: u64,
}

impl Admission {
    pub(super) fn new(sector: u64) -> Self {
        let open = || AtomicU64::new(u64::MAX);
        Admission {
            sector,
            under_way: AtomicU64::new(0),
            limit: open(),
            alone: open(),
            changed: Notify::new(),
        }
    }

    /// The segments have room for `bytes`.
    pub(super) fn set(&self, bytes: u64) {
        // An eighth is kept back, because entries that are sent together may be written in two
        // batches.
        let limit = bytes - bytes / 8;
        self.alone.store(bytes, Ordering::Relaxed);
        if self.limit.swap(limit, Ordering::Relaxed) < limit {
            self.changed.notify_one();
        }
    }

    /// Admits `bytes` if there is room.
    pub(super) fn admit(self: &Arc<Self>, bytes: u64) -> Option<AdmissionPermit> {
        // A record that is written alone takes whole sectors.
        let bytes = bytes.next_multiple_of(self.sector);
        // A refusal changes nothing, so that it does not wake the callers that wait, which include
        // the refused one.
        let enter = |before: u64| {
            let after = before.saturating_add(bytes);
            let fits = after <= self.limit.load(Ordering::Relaxed);
            let is_alone = before == 0 && bytes <= self.alone.load(Ordering::Relaxed);
            (fits || is_alone).then_some(after)
        };
        self.under_way.try_update(Ordering::Relaxed, Ordering::Relaxed, enter).ok()?;
        Some(AdmissionPermit { admission: self.clone(), bytes })
    }

    /// Like [`Admission::admit`], but waits up to `patience`.
    pub(super) async fn admit_within(
        self: &Arc<Self>,
        bytes: u64,
        patience: Duration,
    ) -> Option<AdmissionPermit> {
        if let Some(admitted) = self.admit(bytes) {
            return Some(admitted);
        }
        let wait = async {
            loop {
                self.changed.notified().await;
                if let Some(admitted) = self.admit(bytes) {
                    // There may be room for the next caller too.
                    self.changed.notify_one();
                    return admitted;
                }
            }
        };
        tokio::time::timeout(patience, wait).await.ok()
    }
}

impl AdmissionPermit {
    /// Merges two permissions, so that they are given back together.
    pub fn merge(&mut self, mut other: AdmissionPermit) {
        self.bytes += std::mem::take(&mut other.bytes);
    }
}

impl Drop for AdmissionPermit {
    fn drop(&mut self) {
        if self.bytes > 0 {
            self.admission.under_way.fetch_sub(self.bytes, Ordering::Relaxed);
            self.admission.changed.notify_one();
        }
    }
}

impl fmt::Debug for AdmissionPermit {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Admitted").field("bytes", &self.bytes).finish()
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;

    use super::*;

    const KIB: u64 = 1 << 10;

    #[tokio::test(start_paused = true)]
    async fn no_more_is_let_in_than_fits_and_who_waits_goes_on() {
        let admission = Arc::new(Admission::new(512));
        let unlimited = admission.admit(u64::MAX / 2).expect("a new log");
        admission.set(80 * KIB);
        assert!(admission.admit(1).is_none(), "more is under way than fits");
        drop(unlimited);

        let alone = admission.admit(80 * KIB).expect("a large one goes alone");
        assert!(admission.admit(1).is_none());
        drop(alone);
        assert!(admission.admit(80 * KIB + 1).is_none(), "it does not fit at all");

        let (first, second) =
            (admission.admit(40 * KIB).expect("fits"), admission.admit(30 * KIB).expect("fits"));
        let mut waiting = Box::pin(admission.admit_within(40 * KIB, Duration::from_secs(1)));
        assert!(waiting.as_mut().now_or_never().is_none());
        drop(first);
        assert!(waiting.await.is_some());
        assert!(
            admission.admit_within(60 * KIB, Duration::from_secs(1)).await.is_none(),
            "not for ever"
        );
        drop(second);

        let mut waiting = Box::pin(admission.admit_within(200 * KIB, Duration::from_secs(1)));
        assert!(waiting.as_mut().now_or_never().is_none());
        admission.set(300 * KIB);
        assert!(waiting.await.is_some(), "another segment is ready");
        assert_eq!(admission.under_way.load(Ordering::Relaxed), 0);
    }

    #[test]
    fn who_is_refused_wakes_nobody() {
        let admission = Arc::new(Admission::new(512));
        admission.set(KIB);
        assert!(admission.changed.notified().now_or_never().is_none());
        assert!(admission.admit(2 * KIB).is_none());
        assert!(
            admission.changed.notified().now_or_never().is_none(),
            "it would ask again and again"
        );
    }
}
