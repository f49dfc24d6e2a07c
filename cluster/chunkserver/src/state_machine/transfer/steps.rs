//! Lets other tasks run during work that visits all maps of a copyset.

/// Maps that are visited before other tasks run. On a busy server each yield takes a whole turn.
const MAPS_PER_YIELD: u32 = 32;

/// Counts the maps that were visited.
#[derive(Default)]
pub(super) struct Steps(u32);

impl Steps {
    /// Notes one more.
    pub(super) async fn advance(&mut self) {
        self.0 = (self.0 + 1) % MAPS_PER_YIELD;
        if self.0 == 0 {
            tokio::task::yield_now().await;
        }
    }
}
