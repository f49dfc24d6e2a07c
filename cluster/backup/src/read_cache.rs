//! Lists and data that readers have fetched. Objects never change, so nothing in it gets stale.

use crate::Result;
use crate::format::List;
use crate::object_keys::Object;
use bytes::Bytes;
use spline_types::lock::Mutex;
use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use tokio::sync::OnceCell;

/// Bytes that an entry is counted with beside its content. So also small, failed and abandoned ones
/// are limited in number.
const ENTRY_BYTES: u64 = 512;
/// Memory for a line of a list, bytes.
const LINE_BYTES: usize = 128;

/// A cache for any number of readers. Clones share it.
#[derive(Clone)]
pub struct Cache {
    pub(crate) lists: Arc<Recent<Arc<List>>>,
    pub(crate) data: Arc<Recent<Bytes>>,
}

impl Cache {
    /// A cache of at most so many bytes. A sixteenth is for lists, so that a restore does not push
    /// them out.
    pub fn new(bytes: u64) -> Self {
        Self {
            lists: Recent::new(bytes / 16, |list: &Arc<List>| list.len() * LINE_BYTES),
            data: Recent::new(bytes - bytes / 16, Bytes::len),
        }
    }
}

/// Keeps the values that were used last.
pub(crate) struct Recent<V> {
    limit: u64,
    weigh: fn(&V) -> usize,
    state: Mutex<State<V>>,
}

#[derive(Default)]
struct State<V> {
    entries: HashMap<Object, Entry<V>>,
    by_use: BTreeMap<u64, Object>,
    uses: u64,
    bytes: u64,
}

struct Entry<V> {
    cell: Arc<OnceCell<Result<V>>>,
    used: u64,
    bytes: u64,
}

impl<V> State<V> {
    fn take(&mut self, key: Object) -> Option<Entry<V>> {
        let entry = self.entries.remove(&key)?;
        self.by_use.remove(&entry.used);
        self.bytes -= entry.bytes;
        Some(entry)
    }

    fn put(&mut self, key: Object, cell: &Arc<OnceCell<Result<V>>>, bytes: u64, limit: u64) {
        self.uses += 1;
        self.bytes += bytes;
        self.by_use.insert(self.uses, key);
        self.entries.insert(key, Entry { cell: cell.clone(), used: self.uses, bytes });
        while self.bytes > limit
            && let Some((_, oldest)) = self.by_use.pop_first()
        {
            self.take(oldest);
        }
    }
}

impl<V: Clone + Default> Recent<V> {
    fn new(limit: u64, weigh: fn(&V) -> usize) -> Arc<Self> {
        Arc::new(Self { limit, weigh, state: Mutex::default() })
    }

    /// Of those who ask for a key at once, one fetches, and all get its result. If it is dropped,
    /// the next fetches. Errors are not kept.
    pub(crate) async fn get(
        &self,
        key: Object,
        fetch: impl Future<Output = Result<V>>,
    ) -> Result<V> {
        let cell = {
            let mut state = self.state.lock();
            let (cell, bytes) = state
                .take(key)
                .map_or_else(|| (Arc::default(), ENTRY_BYTES), |entry| (entry.cell, entry.bytes));
            state.put(key, &cell, bytes, self.limit);
            cell
        };
        let fetch = || async {
            let result = fetch.await;
            let mut state = self.state.lock();
            state.take(key);
            if let Ok(value) = &result {
                state.put(key, &cell, ENTRY_BYTES + (self.weigh)(value) as u64, self.limit);
            }
            result
        };
        cell.get_or_init(fetch).await.clone()
    }
}
