//! The locks of `std`, without poisoning. After a panic in one request, the others go on.
//!
//! Use the locks of `std` where each later user must panic too: if a change that is half done could
//! reach a disk, as in the chunkserver's store, or if a mock asserts under its lock.

use std::sync::{self, MutexGuard, PoisonError, RwLockReadGuard, RwLockWriteGuard};

/// Gives a value to one thread at a time.
#[derive(Debug, Default)]
pub struct Mutex<T>(sync::Mutex<T>);

impl<T> Mutex<T> {
    /// A lock that nobody holds.
    pub const fn new(value: T) -> Self {
        Self(sync::Mutex::new(value))
    }

    /// Blocks until no other thread holds the lock.
    #[inline]
    pub fn lock(&self) -> MutexGuard<'_, T> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Gives a value to many readers, or to one writer.
#[derive(Debug, Default)]
pub struct RwLock<T>(sync::RwLock<T>);

impl<T> RwLock<T> {
    /// A lock that nobody holds.
    pub const fn new(value: T) -> Self {
        Self(sync::RwLock::new(value))
    }

    /// Blocks until no writer holds the lock.
    #[inline]
    pub fn read(&self) -> RwLockReadGuard<'_, T> {
        self.0.read().unwrap_or_else(PoisonError::into_inner)
    }

    /// Blocks until nobody holds the lock.
    #[inline]
    pub fn write(&self) -> RwLockWriteGuard<'_, T> {
        self.0.write().unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_panic_under_a_lock_leaves_the_value_to_others() {
        let (mutex, shared) = (Mutex::new(0), RwLock::new(0));
        let panicked = std::panic::catch_unwind(|| {
            let (mut one, mut other) = (mutex.lock(), shared.write());
            (*one, *other) = (1, 2);
            panic!("under both locks");
        });

        assert!(panicked.is_err());
        assert_eq!((*mutex.lock(), *shared.read()), (1, 2));
    }
}
