//! The keys of the volumes that are open. A key is wiped when its last volume is closed. Until then
//! that volume and its clones can be opened again without the wrapping key.
//!
//! Called by the metadata client. Must never know: data.

use futures_util::future::BoxFuture;
use spline_keys::{KeyDir, KeyError, KeyId, VolumeKey, WrappedKey};
use spline_types::lock::Mutex;
use std::collections::HashMap;
use std::sync::{Arc, Weak};

/// The key of an open volume.
#[derive(Clone, Debug)]
pub struct UnlockedKey {
    pub(crate) wrapped: WrappedKey,
    pub(crate) key: Arc<VolumeKey>,
}

impl PartialEq for UnlockedKey {
    fn eq(&self, other: &Self) -> bool {
        self.wrapped == other.wrapped
    }
}

impl Eq for UnlockedKey {}

pub(crate) struct Keyring {
    dir: KeyDir,
    open: Mutex<HashMap<KeyId, Weak<VolumeKey>>>,
}

impl Keyring {
    pub(crate) fn new(dir: KeyDir) -> Self {
        Self { dir, open: Mutex::default() }
    }

    pub(crate) fn unlock(
        &self,
        wrapped: WrappedKey,
    ) -> BoxFuture<'_, Result<UnlockedKey, KeyError>> {
        Box::pin(async move {
            let known = self.open.lock().get(&wrapped.id).and_then(Weak::upgrade);
            if let Some(key) = known {
                return Ok(UnlockedKey { wrapped, key });
            }

            let key = Arc::new(self.dir.unlock(&wrapped).await?);
            let mut open = self.open.lock();
            open.retain(|_, key| key.strong_count() > 0);
            // Another volume may have been faster, and must not lose its entry.
            let key = open.get(&wrapped.id).and_then(Weak::upgrade).unwrap_or(key);
            open.insert(wrapped.id, Arc::downgrade(&key));
            Ok(UnlockedKey { wrapped, key })
        })
    }
}
