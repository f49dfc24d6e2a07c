//! Sorted rows, and changes that lie on top of them. Must never know what a row means.

use bytes::Bytes;
use smallvec::SmallVec;
use spline_files::codec::Malformed;
use std::cmp::Ordering;
use std::collections::BTreeMap;
use std::ops::Bound;

/// The key of a row. The empty key is the file server's, and belongs to no table.
pub type Key = SmallVec<u8, 32>;
/// Changed rows. `None` deletes a row.
pub type Changes = BTreeMap<Key, Option<Bytes>>;
/// Rows in the order of their keys.
pub type Scan<'a> = Box<dyn Iterator<Item = Result<Row, RowError>> + 'a>;

/// A key with its value.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Row {
    /// Unique in a file system.
    pub key: Key,
    /// Its encoding depends on the key's table.
    pub value: Bytes,
}

/// Why rows can not be used.
#[derive(thiserror::Error, Clone, PartialEq, Eq, Debug)]
pub enum RowError {
    /// The storage has failed.
    #[error("metadata can not be read: {0}")]
    Unreadable(String),
    /// A row is malformed, or contradicts another.
    #[error("metadata is damaged, see `spline fs check`: {0}")]
    Damaged(#[from] Malformed),
}

/// A state of all tables.
pub trait Rows {
    /// The value of a key.
    ///
    /// # Errors
    /// If the storage fails.
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, RowError>;

    /// The rows from `from` on that lie before `to`, which must not be less.
    fn scan(&self, from: &[u8], to: &[u8]) -> Scan<'_>;
}

impl<R: Rows + ?Sized> Rows for &R {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, RowError> {
        (**self).get(key)
    }

    fn scan(&self, from: &[u8], to: &[u8]) -> Scan<'_> {
        (**self).scan(from, to)
    }
}

/// No rows at all.
#[derive(Clone, Copy, Debug, Default)]
pub struct NoRows;

impl Rows for NoRows {
    fn get(&self, _: &[u8]) -> Result<Option<Bytes>, RowError> {
        Ok(None)
    }

    fn scan(&self, _: &[u8], _: &[u8]) -> Scan<'_> {
        Box::new(std::iter::empty())
    }
}

/// Rows with changes on top.
#[derive(Clone, Debug, Default)]
pub struct Overlay<R> {
    /// They hide the rows below that have their keys.
    pub changes: Changes,
    /// The older state.
    pub below: R,
}

impl<R: Rows> Overlay<R> {
    /// Begins without changes.
    pub fn new(below: R) -> Self {
        Self { changes: Changes::new(), below }
    }

    /// Adds changes. A row that comes and goes within the overlay leaves nothing behind.
    pub fn apply(&mut self, changes: Changes) {
        for (key, value) in changes {
            if value.is_none()
                && self.changes.contains_key(&key)
                && self.below.get(&key) == Ok(None)
            {
                self.changes.remove(&key);
            } else {
                self.changes.insert(key, value);
            }
        }
    }
}

impl<R: Rows> Rows for Overlay<R> {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, RowError> {
        self.changes.get(key).map_or_else(|| self.below.get(key), |value| Ok(value.clone()))
    }

    fn scan(&self, from: &[u8], to: &[u8]) -> Scan<'_> {
        let range = (Bound::Included(from), Bound::Excluded(to));
        let mut above = self.changes.range::<[u8], _>(range).peekable();
        let below = self.below.scan(from, to);
        if above.peek().is_none() {
            return below;
        }

        let mut below = below.peekable();
        Box::new(std::iter::from_fn(move || {
            loop {
                let order = match (above.peek(), below.peek()) {
                    (None, _) | (_, Some(Err(_))) => Ordering::Greater,
                    (Some(_), None) => Ordering::Less,
                    (Some((key, _)), Some(Ok(row))) => key[..].cmp(&row.key),
                };
                match order {
                    Ordering::Greater => return below.next(),
                    Ordering::Equal => drop(below.next()),
                    Ordering::Less => {}
                }
                if let (key, Some(value)) = above.next()? {
                    return Some(Ok(Row { key: key.clone(), value: value.clone() }));
                }
            }
        }))
    }
}
