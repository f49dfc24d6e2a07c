//! The test of a new store.

use crate::key::ROOT;
use crate::{Error, Result, Store};
use bytes::Bytes;

/// Objects that are written. A store that keeps listings in a cache fails from the second on.
const OBJECTS: usize = 3;

impl Store {
    /// Prepares a new store, and tests that it shows at once what was written and removed. Backups in it are not touched.
    ///
    /// # Errors
    /// [`Error::Refused`] if it does not.
    pub async fn test(&self) -> Result<()> {
        self.backend.prepare().await?;
        let folder = format!("{ROOT}/.test-{:016x}/", rand::random::<u64>());
        let unfit = |what| {
            Error::Refused(format!("the store {what}, use one with strong consistency: store={}", self.name))
        };
        let mut lists_all = true;
        for number in 1..=OBJECTS {
            self.put(&format!("{folder}{number}"), &Bytes::from(format!("test {number}\n"))).await?;
            lists_all &= self.items(&folder).await?.len() == number;
        }
        for number in 1..=OBJECTS {
            self.remove(&format!("{folder}{number}")).await?;
        }
        if !lists_all {
            return Err(unfit("does not list what was just written"));
        }
        match self.items(&folder).await?.is_empty() {
            true => Ok(()),
            false => Err(unfit("still lists what was just deleted")),
        }
    }
}
