//! What each name must contain, after the commands that have succeeded.

use anyhow::{Context, bail, ensure};
use serde_json::Value;
use spline_types::lock::Mutex;
use std::collections::BTreeMap;
use std::sync::{Arc, MutexGuard};

/// They fill a volume of 6 MiB. With a third of them, a stripe would hardly ever gain enough.
pub(crate) const BLOCKS: usize = 96;
const PUBLIC: &str = "public/";
const TENANT: &str = "t/";
/// The limit that admins set. The tenant sets lower ones.
pub(crate) const IMPOSED_IOPS: u64 = 5000;

#[derive(Clone, Copy, PartialEq)]
pub(crate) struct Content {
    /// That of each block; 0 if it was never written.
    pub(crate) stamps: [u64; BLOCKS],
    /// The blocks then lie in a file.
    pub(crate) is_file_system: bool,
}

impl Default for Content {
    fn default() -> Self {
        Self { stamps: [0; BLOCKS], is_file_system: false }
    }
}

/// What a guest takes for its disk, wherever it has moved. A guest locks it for each request.
#[derive(Clone, Default)]
pub(crate) struct Disk(Arc<Mutex<Content>>);

impl Disk {
    fn with(content: Content) -> Self {
        Self(Arc::new(Mutex::new(content)))
    }

    pub(crate) fn lock(&self) -> MutexGuard<'_, Content> {
        self.0.lock()
    }

    pub(crate) fn is(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.0, &other.0)
    }
}

#[derive(Clone)]
pub(crate) struct Volume {
    pub(crate) disk: Disk,
    /// Its name leads to the disk for as long as the destination has its own.
    pub(crate) has_moved: bool,
    /// The prefix of its tenant, which it keeps for ever.
    pub(crate) owner: &'static str,
    pub(crate) imposed: Imposed,
}

/// What an admin has set on a volume of the tenant, or on the volume that it comes from.
#[derive(Clone, Copy, Default)]
pub(crate) struct Imposed {
    pub(crate) is_limited: bool,
    pub(crate) is_protected: bool,
}

/// The prefix of the tenant that a name belongs to.
pub(crate) fn owner_of(name: &str) -> &'static str {
    [TENANT, PUBLIC].into_iter().find(|prefix| name.starts_with(prefix)).unwrap_or_default()
}

impl Volume {
    fn new(name: &str, disk: Disk) -> Self {
        Self { disk, has_moved: false, owner: owner_of(name), imposed: Imposed::default() }
    }
}

#[derive(Default)]
pub(crate) struct Model {
    pub(crate) volumes: BTreeMap<String, Volume>,
    /// By the id in the trash.
    pub(crate) trash: BTreeMap<u64, Volume>,
    /// By their own names, which are never reused.
    pub(crate) snapshots: BTreeMap<String, Content>,
    pub(crate) backups: BTreeMap<String, Content>,
}

/// A command that has succeeded.
pub(crate) struct Done<'a> {
    pub(crate) words: &'a [&'a str],
    pub(crate) answer: &'a Value,
    /// What the volume that it names first had meanwhile.
    pub(crate) content: Option<Content>,
    /// The id of that volume.
    pub(crate) id: Option<u64>,
}

impl Model {
    pub(crate) fn is_file_system(&self, name: &str) -> bool {
        self.volumes.get(name).is_some_and(|volume| volume.disk.lock().is_file_system)
    }

    /// The volume or snapshot of this name, as it is now.
    fn source(&self, name: &str, done: &Done<'_>) -> anyhow::Result<Content> {
        match name.split_once('@') {
            Some((_, snapshot)) => self.snapshots.get(snapshot).copied(),
            None => done.content,
        }
        .with_context(|| format!("{name} should not exist"))
    }

    pub(crate) fn apply(&mut self, done: &Done<'_>) -> anyhow::Result<()> {
        match *done.words {
            ["volume", "create", name, ..] => self.add(name, Volume::new(name, Disk::default()))?,
            ["fs", "create", name, ..] => {
                let disk = Disk::with(Content { is_file_system: true, ..Content::default() });
                self.add(name, Volume::new(name, disk))?;
            }
            ["volume", "move", name, ..] if self.is_file_system(name) => bail!("{name} is no disk"),
            ["volume", "rename", old, new] if old != new => {
                let volume = self.volumes.remove(old).context("it should not exist")?;
                self.add(new, volume)?;
            }
            ["volume", "rm", name, ..] => {
                let volume = self.volumes.remove(name);
                self.trash.extend(done.id.zip(volume).filter(|_| !done.words.contains(&"--purge")));
            }
            // The tenant sets two things at once, so these are an admin's.
            ["volume", "set", name, setting] => {
                if let Some(volume) = self.volumes.get_mut(name).filter(|it| it.owner == TENANT) {
                    match setting.split_once('=') {
                        Some(("protected", is)) => volume.imposed.is_protected = is == "true",
                        Some(("iops", _)) => volume.imposed.is_limited = true,
                        _ => {}
                    }
                }
            }
            ["trash", "restore", "--id", id, "--as", name] => {
                let volume = self.trash.remove(&id.parse()?).context("it should not be there")?;
                self.add(name, volume)?;
            }
            ["volume", "move", from, to, ..] if !from.starts_with('-') && !to.starts_with('-') => {
                self.moved(from, to, done.answer["state"] == "done")?
            }

            ["snapshot", "create", name] => {
                let (volume, snapshot) = name.split_once('@').context("no snapshot")?;
                self.snapshots.insert(snapshot.to_owned(), self.source(volume, done)?);
            }
            ["snapshot", "rm", name, ..] => {
                self.snapshots.retain(|it, _| !name.ends_with(&format!("@{it}")))
            }
            ["snapshot", "rollback", name, ..] => {
                let (volume, _) = name.split_once('@').context("no snapshot")?;
                *self.volumes.get(volume).context("no volume")?.disk.lock() =
                    self.source(name, done)?;
            }
            ["clone", source, name] if ![PUBLIC, owner_of(name)].contains(&owner_of(source)) => {
                bail!("{name} is the clone of another tenant's volume")
            }
            ["tenant", "rm", _] => {
                let mut all = self.volumes.values().chain(self.trash.values());
                ensure!(all.all(|it| it.owner != TENANT), "a tenant was removed with its volumes");
            }
            // A repeated clone or restore changes nothing.
            ["clone", source, name] if !self.volumes.contains_key(name) => {
                let mut clone = Volume::new(name, Disk::with(self.source(source, done)?));
                clone.imposed.is_limited =
                    self.volumes.get(source).is_some_and(|it| it.imposed.is_limited);
                self.add(name, clone)?
            }
            ["backup", "restore", id, name, ..] if !self.volumes.contains_key(name) => {
                let content = *self.backups.get(id).context("no backup")?;
                self.add_copy(name, content)?;
            }
            ["backup", "create", name] => {
                let id = done.answer["backup"]["id"].as_str().or(done.answer["id"].as_str());
                let id = id.with_context(|| format!("no id: {}", done.answer))?;
                self.backups.insert(id.to_owned(), self.source(name, done)?);
            }
            _ => {}
        }
        Ok(())
    }

    /// Adds a volume that a restore or a load has made.
    pub(crate) fn add_copy(&mut self, name: &str, content: Content) -> anyhow::Result<()> {
        self.add(name, Volume::new(name, Disk::with(content)))
    }

    fn add(&mut self, name: &str, volume: Volume) -> anyhow::Result<()> {
        ensure!(volume.owner == owner_of(name), "{name} has changed its tenant");
        ensure!(self.volumes.insert(name.to_owned(), volume).is_none(), "{name} was replaced");
        Ok(())
    }

    fn moved(&mut self, from: &str, to: &str, has_switched: bool) -> anyhow::Result<()> {
        let disk = self.volumes.get(from).context("the source should not exist")?.disk.clone();
        let destination =
            self.volumes.entry(to.to_owned()).or_insert_with(|| Volume::new(to, Disk::default()));
        if !destination.disk.is(&disk) && *destination.disk.lock() != Content::default() {
            bail!("the move has overwritten {to}");
        }

        if has_switched {
            let valid = self.volumes.values().find(|it| it.disk.is(&disk) && !it.has_moved);
            let imposed =
                valid.filter(|_| owner_of(to) == TENANT).map(|it| it.imposed).unwrap_or_default();
            let same = self.volumes.values_mut().filter(|it| it.disk.is(&disk));
            same.for_each(|it| it.has_moved = true);
            self.volumes.insert(to.to_owned(), Volume { imposed, ..Volume::new(to, disk) });
        }
        Ok(())
    }
}
