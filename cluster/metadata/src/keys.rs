//! The wrapping keys, and which volumes need them.

use super::MetaState;
use super::command::keys::KeyCommand;
use super::command::{Answer, Outcome};
use super::record::Volume;
use super::record::keys::{Encryption, KnownKey};
use super::record::pools::Attributes;
use super::record::tenants::Provenance;
use super::refusal::Refusal;
use super::row_key::Key;
use spline_keys::{KeyId, KeyName, WrappedKey};
use spline_trust::Tenant;
use spline_types::ordered::{map_of, set_of};
use spline_types::{Level, TenantId, VolumeId};
use std::collections::BTreeMap;

/// Most wrapping keys. Old ones stay as long as their backups.
const KEYS_MAX: usize = 64;
/// The same from level 6 on, where tenants have keys too. A gateway reports no more.
const KEYS_WITH_TENANTS_MAX: usize = 256;

impl MetaState {
    /// The wrapping keys, the current one first.
    pub fn wrapping_keys(&self) -> &[KnownKey] {
        &self.counters.keys
    }

    /// The key that wraps those of new volumes.
    ///
    /// # Errors
    /// `Precondition` if there is none.
    pub fn current_key(&self) -> Result<&KnownKey, Refusal> {
        self.key_of(TenantId::OPERATOR).ok_or_else(|| {
            Refusal::precondition("the cluster has no wrapping key yet, see spline key add --help")
        })
    }

    /// The key that wraps those of a tenant's new volumes, if it has its own.
    pub fn key_of(&self, tenant: TenantId) -> Option<&KnownKey> {
        self.counters.keys.iter().find(|key| key.tenant == tenant)
    }

    /// Whether a rotation to this key is meant for the volumes of a tenant.
    pub fn is_key_for(&self, key: &KnownKey, tenant: TenantId) -> bool {
        // A tenant that a restore has found may have had a key.
        let is_keyless = || {
            self.key_of(tenant).is_none()
                && self.tenants().get(tenant).is_some_and(|it| it.provenance == Provenance::Added)
        };
        key.tenant == tenant || (key.tenant.is_operator() && is_keyless())
    }

    /// The keys that the gateways of a tenant may need. Older volumes keep their key until a
    /// rotation.
    pub fn keys_for(&self, tenant: TenantId) -> impl Iterator<Item = &KnownKey> {
        let wrapped = self.volumes_of(tenant).filter_map(|it| it.attributes.encryption.key());
        let used = set_of(wrapped.map(|it| it.wrapping_id));
        let all = self.counters.keys.iter();
        all.filter(move |key| self.is_key_for(key, tenant) || used.contains(&key.public.id()))
    }

    /// Makes a key that of a tenant's new volumes. The tenant's hosts get its secret, so it must
    /// never wrap anybody else's.
    pub(super) fn give_key(&mut self, name: &KeyName, tenant: Tenant) -> Result<(), Refusal> {
        let key = self.key_named(name)?;
        let wraps_others = self.encrypted().any(|(volume, it)| {
            it.wrapping_id == key.public.id() && volume.id.tenant() != tenant.id
        });
        let is_taken = if key.tenant.is_operator() {
            self.is_key_needed(key)
        } else {
            key.tenant != tenant.id
        };
        if wraps_others || is_taken || tenant.id == TenantId::PUBLIC {
            return Err(Refusal::in_use(format!(
                "the key is or was that of others, or the tenant is public; make a new one with \
                 spline key add: key={name} tenant={}",
                tenant.name
            )));
        }

        self.counters.keys.sort_by_key(|key| key.name != *name);
        self.counters.keys[0].tenant = tenant.id;
        self.changed.insert(Key::Counters);
        Ok(())
    }

    /// Whether new volumes get this key, and would get an older one or none without it.
    fn is_key_needed(&self, key: &KnownKey) -> bool {
        let is_wanted = if key.tenant.is_operator() {
            let keys = self.counters.keys.iter().filter(|it| it.tenant.is_operator());
            keys.count() > 1 || self.pools.iter().any(|pool| pool.encrypts)
        } else {
            self.tenants().get(key.tenant).is_some()
        };
        is_wanted && self.key_of(key.tenant) == Some(key)
    }

    /// A key by its name.
    ///
    /// # Errors
    /// `NotFound`.
    pub fn key_named(&self, name: &KeyName) -> Result<&KnownKey, Refusal> {
        let found = self.counters.keys.iter().find(|key| key.name == *name);
        found.ok_or_else(|| {
            Refusal::not_found(format!("no such key, see spline key ls: key={name}"))
        })
    }

    /// A volume key under the name that its wrapping key has in this cluster.
    ///
    /// # Errors
    /// `Precondition` if the cluster lacks that key.
    pub fn adopt_key(&self, wrapped: &WrappedKey) -> Result<WrappedKey, Refusal> {
        let WrappedKey { name, wrapping_id: id, .. } = wrapped;
        let Some(known) = self.counters.keys.iter().find(|key| key.public.id() == *id) else {
            let remedy = if self.counters.keys.iter().any(|key| key.name == *name) {
                "another key has its name and must stay, so put it on the hosts under a new name, \
                 and run spline key add with that"
            } else {
                "put that on this host, and run spline key add"
            };
            return Err(Refusal::precondition(format!(
                "the source is encrypted, and the cluster lacks its wrapping key; {remedy}: \
                 key={name} id={id}"
            )));
        };
        let mut adopted = wrapped.clone();
        adopted.name = known.name.clone();
        Ok(adopted)
    }

    /// The encrypted volumes, also deleted ones whose data is still needed.
    pub fn encrypted(&self) -> impl Iterator<Item = (&Volume, &WrappedKey)> {
        self.owners().filter_map(|volume| Some((volume, volume.attributes.encryption.key()?)))
    }

    /// The encrypted volumes that a rotation to this key is meant for.
    pub fn to_rewrap<'a>(
        &'a self,
        key: &'a KnownKey,
    ) -> impl Iterator<Item = (&'a Volume, &'a WrappedKey)> {
        // Ids are sorted by tenant.
        let mut last = None;
        self.encrypted().filter(move |(volume, _)| {
            let tenant = volume.id.tenant();
            last.take_if(|(judged, _)| *judged != tenant);
            last.get_or_insert_with(|| (tenant, self.is_key_for(key, tenant))).1
        })
    }

    /// Refuses while a volume or a pool needs a key.
    ///
    /// # Errors
    /// `InUse`.
    pub fn require_key_unused(&self, key: &KnownKey) -> Result<(), Refusal> {
        let (name, id) = (&key.name, key.public.id());
        if let Some((volume, _)) = self.encrypted().find(|(_, key)| key.wrapping_id == id) {
            return Err(Refusal::in_use(format!(
                "a volume needs the key, run spline key rotate with another one first: \
                 key={name} volume={}",
                volume.name
            )));
        }

        if self.is_key_needed(key) {
            let command = if key.tenant.is_operator() { "key rotate" } else { "tenant set --key" };
            return Err(Refusal::in_use(format!(
                "new volumes get this key, run spline {command} with another one first: key={name}"
            )));
        }
        Ok(())
    }

    /// Checks the encryption of a new volume, whose key or pool may have changed since it was asked
    /// for.
    pub(super) fn may_store(&self, attributes: &Attributes) -> Result<(), Refusal> {
        let pool = self.pools.get(attributes.pool);
        match &attributes.encryption {
            Encryption::Key(key) => self.adopt_key(key).map(drop),
            _ if pool.encrypts => Err(Refusal::precondition(format!(
                "the pool takes only encrypted volumes, and the source is plain; choose another \
                 pool, and then move the volume with spline volume move --pool: pool={}",
                pool.name
            ))),
            _ => Ok(()),
        }
    }

    pub(super) fn change_keys(&mut self, command: &KeyCommand) -> Outcome {
        self.require_level(Level::POOLS, "encryption")?;

        match command {
            KeyCommand::Add(key) => self.add_key(key)?,
            KeyCommand::Rotate(name, rewrapped) => self.rotate(name, rewrapped)?,
            KeyCommand::Remove(name) => {
                self.key_named(name).map_or(Ok(()), |key| self.require_key_unused(key))?;
                self.counters.keys.retain(|key| key.name != *name);
            }
            KeyCommand::Require(pool, encrypts) => {
                if *encrypts {
                    self.current_key()?;
                }
                self.pools.get_mut(*pool)?.encrypts = *encrypts;
                self.changed.insert(Key::Pools);
            }
            KeyCommand::DeclarePlain(id) => self.declare_plain(*id)?,
        }
        self.changed.insert(Key::Counters);
        Ok(Answer::Done)
    }

    fn declare_plain(&mut self, id: VolumeId) -> Result<(), Refusal> {
        if let Some(volume) = self.owner(id).filter(|it| it.attributes.encryption.key().is_some()) {
            return Err(Refusal::precondition(format!(
                "an encrypted volume stays so; copy its data into a plain one: name={}",
                volume.name
            )));
        }
        self.change_volume(id, |volume| volume.attributes.encryption = Encryption::Plain);
        Ok(())
    }

    fn add_key(&mut self, new: &KnownKey) -> Result<(), Refusal> {
        let limit = if self.level() >= Level::TENANTS { KEYS_WITH_TENANTS_MAX } else { KEYS_MAX };
        let keys = &mut self.counters.keys;
        match keys.iter().find(|key| key.name == new.name || key.public == new.public) {
            Some(key) if key.name == new.name && key.public == new.public => Ok(()),
            Some(key) => Err(Refusal::exists(format!(
                "the cluster has another key of this name, or this key under another name: \
                 key={} id={} new_id={}",
                key.name,
                key.public.id(),
                new.public.id()
            ))),
            None if keys.len() >= limit => Err(Refusal::no_space(format!(
                "the cluster has too many keys, see spline key rm: limit={limit}"
            ))),
            None => {
                keys.push(new.clone());
                Ok(())
            }
        }
    }

    fn rotate(&mut self, name: &KeyName, rewrapped: &[WrappedKey]) -> Result<(), Refusal> {
        let new = self.key_named(name)?;
        let id = new.public.id();
        if rewrapped.iter().any(|key| (&key.name, key.wrapping_id) != (name, id)) {
            return Err(Refusal::invalid(format!("wrapped for another key: key={name} id={id}")));
        }

        let by_id: BTreeMap<KeyId, _> = map_of(rewrapped.iter().map(|key| (key.id, key)));
        let changes =
            self.to_rewrap(new).filter_map(|(it, old)| Some((it.id, *by_id.get(&old.id)?)));
        for (volume, key) in Vec::from_iter(changes) {
            self.change_volume(volume, |it| {
                it.attributes.encryption = Encryption::Key(key.clone())
            });
        }
        self.counters.keys.sort_by_key(|key| key.name != *name);
        Ok(())
    }
}

impl Volume {
    /// Its key, for whoever reads or copies its data; `None` if it is plain.
    ///
    /// # Errors
    /// `Invalid` if that is unknown.
    pub fn key(&self) -> Result<Option<&WrappedKey>, Refusal> {
        if self.attributes.encryption == Encryption::Unknown {
            return Err(Refusal::invalid(format!(
                "the volume is newer than the restored metadata, which lacks its key if it is \
                 encrypted; restore a newer copy, or if it is plain run spline volume set {0} \
                 encrypted=false: name={0}",
                self.name
            )));
        }
        Ok(self.attributes.encryption.key())
    }
}
