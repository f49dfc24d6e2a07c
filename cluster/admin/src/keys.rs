//! The calls on wrapping keys. None carries a secret.

use crate::MdsClient;
use crate::error::{Error, Result};
use crate::volumes::texts;
use serde::Serialize;
use spline_keys::{KeyName, PublicKey, WrappedKey};
use spline_rpc::mds as pb;
use spline_rpc::metadata_leader::Repeat;
use spline_types::{PoolName, VolumeName};

/// A wrapping key, as `spline key ls` shows it.
#[derive(Clone, Debug, Serialize)]
pub struct Key {
    /// Its name.
    pub name: String,
    /// Its fingerprint.
    pub id: String,
    /// It wraps the keys of new volumes.
    pub current: bool,
    /// The volumes that need it, also deleted ones whose data is still there.
    pub volumes: u64,
    /// The gateways that can not load it.
    pub missing_on: Vec<String>,
    /// The tenant whose volumes it wraps; empty for all others.
    pub tenant: String,
    /// Its public half.
    #[serde(skip)]
    pub public: PublicKey,
}

fn unreadable(message: String) -> Error {
    Error::Refused { code: tonic::Code::DataLoss, message }
}

impl MdsClient {
    /// All keys, the current one first.
    pub async fn keys(&self) -> Result<Vec<Key>> {
        let asked = self.query(pb::keys::List, pb::ListKeysRequest {});
        let key = |pb::WrappingKey { name, public_key, current, volumes, missing_on, tenant }| {
            let public: PublicKey = public_key.parse().map_err(unreadable)?;
            Ok(Key {
                name,
                id: public.id().to_string(),
                current,
                volumes,
                missing_on,
                tenant,
                public,
            })
        };
        asked.await?.keys.into_iter().map(key).collect()
    }

    /// Adds a key. Returns whether the cluster had it.
    pub async fn add_key(&self, name: &KeyName, public: PublicKey) -> Result<bool> {
        let request = pb::AddKeyRequest { name: name.to_string(), public_key: public.to_string() };
        Ok(self.ensure(pb::keys::Add, request).await?.existed)
    }

    /// Makes a key the current one, and stores volume keys that were wrapped for it. Returns some
    /// that another key wraps still. Without `force`, all gateways must be able to load it.
    pub async fn rotate_key(
        &self,
        name: &KeyName,
        new: &[WrappedKey],
        force: bool,
    ) -> Result<Vec<WrappedKey>> {
        let request = pb::RotateKeyRequest { name: name.to_string(), rewrapped: texts(new), force };
        self.ensure(pb::keys::Rotate, request)
            .await?
            .left
            .iter()
            .map(|text| text.parse().map_err(unreadable))
            .collect()
    }

    /// Removes a key that nothing needs. Returns whether the cluster had it.
    pub async fn remove_key(&self, name: &KeyName) -> Result<bool> {
        let request = pb::RemoveKeyRequest { name: name.to_string() };
        let asked = self.ask_stores(Repeat::Harmless, pb::keys::Remove, request);
        Ok(asked.await?.existed)
    }

    /// Makes a pool encrypt its new volumes, or ends that.
    pub async fn require_encryption(&self, pool: &PoolName, encrypt: bool) -> Result<()> {
        let request = pb::RequireEncryptionRequest { pool: pool.to_string(), encrypt };
        self.ensure(pb::keys::Require, request).await.map(drop)
    }

    /// Says that a volume is plain of which restored metadata does not know that.
    pub async fn declare_plain(&self, volume: &VolumeName) -> Result<()> {
        let request = pb::DeclarePlainRequest { volume: volume.to_string() };
        self.ensure(pb::keys::DeclarePlain, request).await.map(drop)
    }
}
