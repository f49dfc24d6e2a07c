//! Notices that an attempt stands still, says what it waits for, and ends it after a while, so that
//! its permit is free for other tasks.
//!
//! It looks at requests that wait, not at the bytes done: on a slow line, or at a low rate, those
//! stand still for minutes.

use spline_types::CopysetId;
use spline_types::lock::Mutex;
use std::time::Duration;
use tokio::time::Instant;

const LOOK_EVERY: Duration = Duration::from_secs(1);
/// A shorter wait is ordinary: an election, or a busy store.
const TOLD_AFTER: Duration = Duration::from_secs(8);
/// Longer than several elections, and than it takes to notice a host that is cut off.
const COPYSET_LIMIT: Duration = Duration::from_secs(15);
/// Two tries of a request. Behind a proxy that buffers, a slow line shows no progress for a minute.
const STORE_LIMIT: Duration = Duration::from_secs(120);
/// As long as a worker takes for one read of a backup, however slow its store is.
const LAYER_LIMIT: Duration = crate::backup_layers::REQUEST_LIMIT;

/// What an attempt waits for, and for how long so far.
pub(super) struct WaitReason<'a> {
    /// One for each request that waits.
    pub(super) copysets: Vec<(CopysetId, Duration)>,
    /// The name of its store, if it has one.
    pub(super) store: &'a str,
    /// For how long that has answered nobody in this worker.
    pub(super) silence: Duration,
    /// It reads the store only through workers, as a flatten does.
    pub(super) is_indirect: bool,
}

impl WaitReason<'_> {
    /// The wait that is closest to its limit, in words, and whether it has reached that.
    fn worst(&self, age: Duration) -> Option<(String, bool)> {
        let is_layer = |copyset: &CopysetId| *copyset == CopysetId::WORKERS;
        let layers = self.copysets.iter().filter(|(copyset, _)| is_layer(copyset));
        let for_layer = layers.map(|(_, time)| *time).max();
        let silence =
            self.silence.min(if self.is_indirect { for_layer.unwrap_or_default() } else { age });
        let copysets = (self.copysets.iter()).map(|(copyset, time)| {
            (Some(*copyset), *time, if is_layer(copyset) { LAYER_LIMIT } else { COPYSET_LIMIT })
        });
        let (copyset, time, limit) = (copysets.chain([(None, silence, STORE_LIMIT)]))
            .filter(|(_, time, _)| *time >= TOLD_AFTER)
            .min_by_key(|(_, time, limit)| limit.saturating_sub(*time))?;

        let text = match copyset {
            Some(copyset) if !is_layer(&copyset) => {
                format!(
                    "copyset {copyset} does not answer; check its chunkservers, see `spline \
                     cluster status`"
                )
            }
            Some(_) if !self.is_indirect => "the backup from which the volume was restored is not \
                                             served; check its store and the workers"
                .to_owned(),
            Some(_) => format!(
                "reads from backup store {} wait; check it, the way to it and the workers",
                self.store
            ),
            None => {
                format!("backup store {} does not answer; check it and the way to it", self.store)
            }
        };
        Some((text, time >= limit))
    }
}

/// Why an attempt stands still, if it does.
#[derive(Default)]
pub(super) struct Stall(Mutex<Option<String>>);

impl Stall {
    pub(super) fn reason(&self) -> Option<String> {
        self.0.lock().clone()
    }

    /// Keeps the reason up to date, and returns it when the attempt is to end.
    pub(super) async fn watch<'a>(&self, look: impl Fn() -> WaitReason<'a>) -> String {
        let began = Instant::now();
        loop {
            tokio::time::sleep(LOOK_EVERY).await;
            match look().worst(began.elapsed()) {
                Some((reason, true)) => return reason,
                wait => *self.0.lock() = wait.map(|(reason, _)| reason),
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_wait_is_told_and_ends_the_attempt_at_its_limit() {
        let (set, layer) = (CopysetId::new(7), CopysetId::WORKERS);
        for (copysets, is_silent, is_indirect, words, limit) in [
            (vec![layer, set], true, false, "copyset 7", Some(COPYSET_LIMIT)),
            (vec![], true, false, "store nas", Some(STORE_LIMIT)),
            (vec![layer], true, true, "store nas", Some(STORE_LIMIT)),
            (vec![layer], false, true, "store nas", Some(LAYER_LIMIT)),
            (vec![], true, true, "", None),
            (vec![], false, false, "", None),
        ] {
            let (stall, began) = (Stall::default(), Instant::now());
            let mut watch = std::pin::pin!(stall.watch(|| WaitReason {
                copysets: copysets.iter().map(|copyset| (*copyset, began.elapsed())).collect(),
                store: "nas",
                // Since before the attempt began.
                silence: if is_silent { STORE_LIMIT + began.elapsed() } else { Duration::ZERO },
                is_indirect,
            }));
            assert!(tokio::time::timeout(TOLD_AFTER + LOOK_EVERY, &mut watch).await.is_err());
            let has_words = stall.reason().map(|reason| reason.contains(words));
            assert_eq!(has_words, limit.map(|_| true), "{words}");

            let ended = tokio::time::timeout(2 * LAYER_LIMIT, watch).await.ok();
            assert_eq!(
                ended.map(|reason| (reason.contains(words), began.elapsed())),
                limit.map(|limit| (true, limit))
            );
        }
    }
}
