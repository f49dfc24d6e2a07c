//! Makes ordered sets and maps from iterators. `collect` would do the same, but compiles a whole
//! sort for each place where it is called.

use std::collections::{BTreeMap, BTreeSet};

/// The set of these items.
pub fn set_of<T: Ord>(items: impl IntoIterator<Item = T>) -> BTreeSet<T> {
    let mut set = BTreeSet::new();
    set.extend(items);
    set
}

/// The map of these entries. Of two with one key, the later counts.
pub fn map_of<K: Ord, V>(entries: impl IntoIterator<Item = (K, V)>) -> BTreeMap<K, V> {
    let mut map = BTreeMap::new();
    map.extend(entries);
    map
}
