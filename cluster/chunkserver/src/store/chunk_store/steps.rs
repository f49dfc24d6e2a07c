//! Divides work on many maps into steps, between which other tasks of the thread run.
//!
//! Used by the store and the state machine. Must not know: what the work is. Invariants: `bounded`.

/// A step ends with the chunk in which it has visited so many maps. That takes a fraction of a
/// millisecond: a guest's write needs several turns of the thread, and each copyset may take a step
/// in each turn.
pub(super) const STEP_MAPS: usize = 256;
/// Going through all slots of a map takes as long as a visit to so many maps.
const SLOTS_COST: usize = 8;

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
