//! The wrapping keys, and which volumes need them.

use super::MetaState;
use super::command::keys::KeyCommand;
use super::command::{Answer, Outcome};
use super::record::Volume;
use super::record::keys::{Encryption, KnownKey};
use super::record::pools::Attributes;
use super::refusal::Refusal;
use super::row_key::Key;
use spline_keys::{KeyId, KeyName, WrappedKey};
use spline_types::{Level, VolumeId};
use std::collections::BTreeMap;

/// Most wrapping keys. Old ones stay as long as their backups.
const KEYS_MAX: usize = 64;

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
        self.counters.keys.first().ok_or_else(|| {
            Refusal::precondition("the cluster has no wrapping key yet, see spline key add --help")
        })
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

        let is_needed = self.counters.keys.len() > 1 || self.pools.iter().any(|pool| pool.encrypts);
        if is_needed && self.current_key()? == key {
            return Err(Refusal::in_use(format!(
                "new volumes get this key, run spline key rotate with another one first: key={name}"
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
        self.require_recovered()?;
        if self.level() < Level::POOLS {
            return Err(Refusal::precondition(format!(
                "encryption needs a newer level of the cluster: when all servers and gateways run \
                 this build, run `spline cluster upgrade`, then try again: level={} needed={}",
                self.level(),
                Level::POOLS
            )));
        }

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
        let keys = &mut self.counters.keys;
        match keys.iter().find(|key| key.name == new.name || key.public == new.public) {
            Some(key) if key == new => Ok(()),
            Some(key) => Err(Refusal::exists(format!(
                "the cluster has another key of this name, or this key under another name: \
                 key={} id={} new_id={}",
                key.name,
                key.public.id(),
                new.public.id()
            ))),
            None if keys.len() >= KEYS_MAX => Err(Refusal::no_space(format!(
                "the cluster has too many keys, see spline key rm: limit={KEYS_MAX}"
            ))),
            None => {
                keys.push(new.clone());
                Ok(())
            }
        }
    }

    fn rotate(&mut self, name: &KeyName, rewrapped: &[WrappedKey]) -> Result<(), Refusal> {
        let id = self.key_named(name)?.public.id();
        if rewrapped.iter().any(|key| (&key.name, key.wrapping_id) != (name, id)) {
            return Err(Refusal::invalid(format!("wrapped for another key: key={name} id={id}")));
        }

        let by_id: BTreeMap<KeyId, _> = rewrapped.iter().map(|key| (key.id, key)).collect();
        let changes = self.encrypted().filter_map(|(it, old)| Some((it.id, *by_id.get(&old.id)?)));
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
