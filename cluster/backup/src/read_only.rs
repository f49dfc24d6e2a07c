//! A store that is only read, whatever its keys or its file system would allow.

use crate::store::{Answer, Backend, Item};
use crate::{Error, Store};
use bytes::Bytes;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

impl Store {
    /// The same store, but each write and removal fails with [`Error::ReadOnly`], without a
    /// request.
    #[must_use]
    pub fn read_only(mut self) -> Self {
        self.backend = Arc::new(ReadOnly { inner: self.backend, name: self.name.clone() });
        self
    }
}

struct ReadOnly {
    inner: Arc<dyn Backend>,
    name: Arc<str>,
}

impl ReadOnly {
    fn refuse(&self) -> Answer<'_, ()> {
        let text = format!(
            "the store is used read-only, add it again with write access: store={}",
            self.name
        );
        Box::pin(async { Err(Error::ReadOnly(text)) })
    }
}

impl Backend for ReadOnly {
    fn prepare(&self) -> Answer<'_, ()> {
        Box::pin(async {
            // Fails where preparing would have to make something.
            self.inner.medium().await?;
            self.inner.prepare().await
        })
    }

    fn medium(&self) -> Answer<'_, Option<u64>> {
        self.inner.medium()
    }

    fn silence_limit(&self) -> Duration {
        self.inner.silence_limit()
    }

    fn put<'a>(&'a self, _: &'a str, _: Bytes) -> Answer<'a, ()> {
        self.refuse()
    }

    fn remove<'a>(&'a self, _: &'a str) -> Answer<'a, ()> {
        self.refuse()
    }

    fn get<'a>(&'a self, key: &'a str) -> Answer<'a, Option<Bytes>> {
        self.inner.get(key)
    }

    fn get_range<'a>(&'a self, key: &'a str, range: Range<u64>) -> Answer<'a, Option<Bytes>> {
        self.inner.get_range(key, range)
    }

    fn length<'a>(&'a self, key: &'a str) -> Answer<'a, Option<u64>> {
        self.inner.length(key)
    }

    fn items<'a>(&'a self, folder: &'a str) -> Answer<'a, Vec<Item>> {
        self.inner.items(folder)
    }

    fn folders<'a>(&'a self, folder: &'a str) -> Answer<'a, Vec<String>> {
        self.inner.folders(folder)
    }
}
