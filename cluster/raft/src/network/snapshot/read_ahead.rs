//! Reads the items of a snapshot before their turn, so that the disk works while others are sent.
//!
//! Called by `snapshot::send`. Each read is a task: one that stood still while the sender pauses
//! could hold what clients' reads wait for. Invariants: `bounded`.

use futures_util::FutureExt;
use std::collections::VecDeque;
use std::io;

use bytes::Bytes;
use tokio::task::JoinHandle;

use crate::state_machine::SnapshotSource;

/// Items that are read beside the one whose turn it is.
const ITEMS_AHEAD: usize = 2;

/// An item that was read.
pub(super) struct Item {
    pub(super) number: u32,
    pub(super) data: Bytes,
}

/// The items that a receiver needs, in its order.
pub(super) struct ReadAhead {
    source: Box<dyn SnapshotSource>,
    unread: std::vec::IntoIter<u32>,
    reads: VecDeque<Read>,
}

struct Read {
    number: u32,
    task: JoinHandle<io::Result<Bytes>>,
}

impl Drop for Read {
    fn drop(&mut self) {
        // It may wait long for a repair, and holds disk space meanwhile.
        self.task.abort();
    }
}

impl ReadAhead {
    pub(super) fn new(source: Box<dyn SnapshotSource>, needed: Vec<u32>) -> Self {
        Self { source, unread: needed.into_iter(), reads: VecDeque::new() }
    }

    /// Returns `None` after the last item. With clients nothing is read ahead, because the pauses
    /// must leave the disk to them.
    pub(super) async fn next_item(&mut self, has_clients: bool) -> io::Result<Option<Item>> {
        let at_once = if has_clients { 1 } else { 1 + ITEMS_AHEAD };
        let room = at_once.saturating_sub(self.reads.len());
        for number in self.unread.by_ref().take(room) {
            self.reads
                .push_back(Read { number, task: tokio::spawn(self.source.read(number).boxed()) });
        }

        let Some(mut read) = self.reads.pop_front() else { return Ok(None) };
        let data = (&mut read.task).await??;
        Ok(Some(Item { number: read.number, data }))
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::time::Duration;

    use futures_util::future::BoxFuture;
    use tokio::time::{Instant, sleep};

    use super::*;

    /// An item takes as many seconds as its number says. Each read under way holds `reads`.
    #[derive(Default)]
    struct SlowSource {
        reads: Arc<()>,
    }

    impl SnapshotSource for SlowSource {
        fn manifest(&mut self) -> BoxFuture<'_, io::Result<Bytes>> {
            Box::pin(async { Ok(Bytes::new()) })
        }

        fn read(&mut self, item: u32) -> BoxFuture<'static, io::Result<Bytes>> {
            let held = Arc::clone(&self.reads);
            Box::pin(async move {
                sleep(Duration::from_secs(item.into())).await;
                drop(held);
                Ok(Bytes::from(item.to_string()))
            })
        }
    }

    #[tokio::test(start_paused = true)]
    async fn items_keep_their_order_and_are_read_ahead_only_without_clients() {
        for (has_clients, seconds) in [(false, 4 + 1), (true, 4 + 3 + 2 + 1)] {
            let needed = [4, 3, 2, 1];
            let mut items = ReadAhead::new(Box::new(SlowSource::default()), needed.to_vec());
            let begun = Instant::now();

            for number in needed {
                let item = items.next_item(has_clients).await.expect("reads").expect("is needed");
                assert_eq!(item.number, number);
                assert_eq!(item.data, number.to_string());
            }

            assert!(items.next_item(has_clients).await.expect("ends").is_none());
            assert_eq!(begun.elapsed().as_secs(), seconds, "has_clients={has_clients}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn reads_end_with_their_transfer() {
        let source = SlowSource::default();
        let reads = Arc::downgrade(&source.reads);
        let mut items = ReadAhead::new(Box::new(source), vec![1, 60, 61]);
        items.next_item(false).await.expect("reads");

        drop(items);
        sleep(Duration::from_secs(1)).await;
        assert_eq!(reads.strong_count(), 0);
    }
}
