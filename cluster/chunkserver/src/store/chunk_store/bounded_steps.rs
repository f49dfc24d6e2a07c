//! Divides work on many maps into steps, between which other tasks of the thread run.
//!
//! Used by the store and the state machine. Must not know: what the work is. Invariants: `bounded`.

/// A step ends with the chunk in which it has visited so many maps. That takes a fraction of a
/// millisecond: a guest's write needs several turns of the thread, and each copyset may take a step
/// in each turn.
pub(super) const STEP_MAPS: usize = 256;
/// Going through all slots of a map takes as long as a visit to so many maps.
const SLOTS_COST: usize = 8;

/// Drops what holds so many maps or chunks. If that takes more than a step, another thread does it.
pub(crate) fn drop_many(many: impl Send + 'static, count: usize) {
    if count > STEP_MAPS
        && let Ok(runtime) = tokio::runtime::Handle::try_current()
    {
        runtime.spawn_blocking(move || drop(many));
    }
}

/// Counts the maps of the current step.
#[derive(Default)]
pub(crate) struct Steps {
    visited: usize,
}

impl Steps {
    /// Notes that so many maps were visited, and yields if that ends a step.
    pub(crate) async fn visited(&mut self, maps: usize) {
        self.visited += maps;
        if self.visited >= STEP_MAPS {
            self.visited = 0;
            tokio::task::yield_now().await;
        }
    }

    /// Notes that all slots of one map were visited, and yields if that ends a step.
    pub(crate) async fn visited_slots(&mut self) {
        self.visited(SLOTS_COST).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::thread::{self, ThreadId};
    use tokio::sync::mpsc;

    struct DropProbe(mpsc::UnboundedSender<ThreadId>);

    impl Drop for DropProbe {
        fn drop(&mut self) {
            self.0.send(thread::current().id()).expect("the test waits");
        }
    }

    #[tokio::test]
    async fn more_than_a_step_is_dropped_on_another_thread() {
        let (sender, mut threads) = mpsc::unbounded_channel();
        for (count, is_here) in [(STEP_MAPS, true), (STEP_MAPS + 1, false)] {
            drop_many(DropProbe(sender.clone()), count);
            assert_eq!(threads.recv().await == Some(thread::current().id()), is_here);
        }
    }
}
