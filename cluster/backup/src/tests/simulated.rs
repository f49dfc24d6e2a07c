//! A store in memory, on tokio's paused clock. It checks `backup_restores` after each request that
//! could break it.

use super::volume::{Volume, content, family};
use crate::object_keys::{Key, Object};
use crate::store::{Answer, Backend, Item};
use crate::{BackupId, Error, Metrics, Progress, Result, Store, SweepReport, format};
use bytes::Bytes;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, SystemTime};
use tokio::sync::Semaphore;
use tokio::time::sleep;

pub(super) const FOLDER: &str = "spline1/c1/7/";
/// Longer than anything takes that is not stopped.
pub(super) const LONG: Duration = Duration::from_secs(100_000);

pub(super) async fn sweep(store: &Store) -> Result<SweepReport> {
    store.sweep(&family(), &[], &Progress::default()).await
}

#[derive(Clone, Default)]
pub(super) struct State {
    pub(super) objects: BTreeMap<String, (Bytes, SystemTime)>,
    pub(super) requests: usize,
    /// The backups to check.
    pub(super) watched: BTreeMap<BackupId, Vec<(u64, u8)>>,
    /// Those that must exist, deleted or not: a pin has succeeded.
    pub(super) pinned: BTreeMap<String, BackupId>,
    /// Listings show nothing.
    pub(super) is_lagging: bool,
    /// Listings of this folder show nothing, as a proxy's page does.
    pub(super) blank_folder: Option<String>,
    /// So many of the next reads of data find nothing.
    pub(super) missed_reads: usize,
    /// No put is taken while the objects have more bytes than this.
    pub(super) quota: Option<usize>,
    /// Nor one whose key contains this.
    pub(super) no_room_for: Option<&'static str>,
    pub(super) is_read_only: bool,
    /// Objects in other storage classes. Only those in `GLACIER_IR` can be read, and the `warm`
    /// ones.
    pub(super) classes: BTreeMap<String, &'static str>,
    pub(super) warm: Vec<String>,
    /// How late the store's clock is.
    pub(super) clock_lag: Duration,
}

impl State {
    pub(super) fn bytes(&self) -> usize {
        self.objects.values().map(|(bytes, _)| bytes.len()).sum()
    }

    fn refusal(&self, key: &str, is_put: bool) -> Option<Error> {
        if self.is_read_only {
            return Some(Error::ReadOnly("read-only".into()));
        }
        let is_full = self.quota.is_some_and(|quota| self.bytes() > quota)
            || self.no_room_for.is_some_and(|part| key.contains(part));
        (is_put && is_full).then(|| Error::Full("full".into()))
    }

    fn change(&mut self, key: &str, bytes: Option<Bytes>) {
        let before = match bytes.clone() {
            Some(bytes) => {
                self.objects.insert(key.into(), (bytes, SystemTime::now() - self.clock_lag))
            }
            None => self.objects.remove(key),
        };
        // Any other new object harms no backup that was whole.
        if before.map_or(key.contains("/b/"), |(before, _)| Some(before) != bytes) {
            self.check();
        }
    }

    fn below<'a>(
        &'a self,
        prefix: &'a str,
    ) -> impl Iterator<Item = (&'a String, &'a (Bytes, SystemTime))> {
        self.objects.range(prefix.to_owned()..).take_while(move |(key, _)| key.starts_with(prefix))
    }

    pub(super) fn check(&self) {
        for (id, stamps) in &self.watched {
            let is_pinned = self.pinned.values().any(|pinned| pinned == id);
            if !is_pinned && self.objects.contains_key(&format!("{FOLDER}x/{id}")) {
                continue;
            }
            let latest = self
                .below(&format!("{FOLDER}b/{id}"))
                .filter_map(|(key, _)| Key::parse(&key[FOLDER.len()..]))
                .max();
            let Some(Key::Object(key)) = latest else {
                assert!(!is_pinned, "backup_restores: {id} is pinned and gone");
                continue;
            };
            let get = |key| match self.objects.get(&format!("{FOLDER}{key}")) {
                Some((bytes, _)) => bytes,
                None => panic!("backup_restores: {id} needs {key}"),
            };
            let mut found = Vec::new();
            for (index, segment) in format::decode_manifest(key, get(key)).unwrap().segments {
                let key = Object::List(segment.writer, index);
                for (eighth, entry) in format::decode_list(key, get(key)).unwrap() {
                    let data =
                        format::unpack(get(Object::Data(entry.writer, index, eighth)), &entry)
                            .unwrap();
                    assert_eq!(data, content(data[0], data[0].into()));
                    found.push((u64::from(index.get()) * 512 + u64::from(eighth), data[0]));
                }
            }
            assert_eq!(&found, stamps, "backup_restores: {id}");
        }
    }
}

#[derive(Clone, Default)]
pub(super) struct World(Arc<Mutex<State>>);

impl World {
    pub(super) fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock().expect("a check has failed")
    }

    pub(super) fn copy(&self) -> Self {
        Self(Arc::new(Mutex::new(self.state().clone())))
    }

    pub(super) fn watch(&self, snapshot: &Volume) {
        self.state().watched.insert(snapshot.id(), snapshot.stamps());
    }

    pub(super) fn keys(&self, prefix: &str) -> Vec<String> {
        self.state().below(&format!("{FOLDER}{prefix}")).map(|(key, _)| key.clone()).collect()
    }

    pub(super) fn pass_days(&self, days: u64) {
        self.state()
            .objects
            .values_mut()
            .for_each(|(_, written)| *written -= Duration::from_secs(days * 86_400));
    }

    pub(super) fn store(&self) -> Store {
        self.connect(None, None)
    }

    /// A client that stops after so many requests, until the semaphore is closed.
    pub(super) fn stopping(&self, requests: usize) -> (Store, Arc<Semaphore>) {
        let gate = Arc::new(Semaphore::new(requests));
        (self.connect(None, Some(gate.clone())), gate)
    }

    /// A client whose requests are slow, fail, are executed late and twice, and are answered
    /// with lies.
    pub(super) fn faulty(&self, seed: u64) -> Store {
        self.connect(Some(seed), None)
    }

    fn connect(&self, seed: Option<u64>, gate: Option<Arc<Semaphore>>) -> Store {
        let dice = seed.map(|seed| Mutex::new(StdRng::seed_from_u64(seed)));
        let client = Client { world: self.clone(), dice, gate, lied: Mutex::default() };
        Store::new(Arc::new(client), "simulated", &Metrics::default())
    }
}

struct Client {
    world: World,
    dice: Option<Mutex<StdRng>>,
    gate: Option<Arc<Semaphore>>,
    /// A client hears one lie about a key at most. Nothing helps against a store that keeps to its
    /// lie.
    lied: Mutex<BTreeSet<String>>,
}

impl Client {
    fn roll(&self, sides: usize) -> usize {
        self.dice.as_ref().map_or(0, |dice| dice.lock().unwrap().random_range(0..sides))
    }

    fn once_in(&self, times: usize) -> bool {
        self.roll(times) == 1
    }

    fn lies(&self, key: &str) -> bool {
        self.once_in(6) && self.lied.lock().unwrap().insert(key.into())
    }

    /// The way of a request or of its answer.
    async fn travel(&self) -> Result<()> {
        if self.dice.is_some() {
            sleep(Duration::from_millis(self.roll(if self.once_in(80) { 4000 } else { 5 }) as u64))
                .await;
        }
        if self.once_in(25) { Err(Error::Unavailable("lost".into())) } else { Ok(()) }
    }

    fn request<'a, T: Send + 'a>(
        &'a self,
        work: impl FnOnce(&mut State) -> T + Send + 'a,
    ) -> Answer<'a, T> {
        Box::pin(async move {
            if let Some(gate) = &self.gate
                && let Ok(permit) = gate.acquire().await
            {
                permit.forget();
            }
            self.travel().await?;
            self.world.state().requests += 1;
            let answer = work(&mut self.world.state());
            self.travel().await.map(|()| answer)
        })
    }

    fn change<'a>(&'a self, key: &'a str, bytes: Option<Bytes>) -> Answer<'a, ()> {
        if let Some(refusal) = self.world.state().refusal(key, bytes.is_some()) {
            return Box::pin(async { Err(refusal) });
        }
        if self.once_in(6) {
            let (world, key, bytes, delay) =
                (self.world.clone(), key.to_owned(), bytes.clone(), self.roll(20_000));
            tokio::spawn(async move {
                sleep(Duration::from_millis(delay as u64)).await;
                world.state().change(&key, bytes);
            });
        }
        self.request(move |state| {
            if !self.lies(key) {
                state.change(key, bytes);
            } else if key.contains("/d/") && self.once_in(2) {
                state.change(key, bytes.map(|bytes| bytes.slice(1..)));
            }
        })
    }
}

impl Backend for Client {
    fn silence_limit(&self) -> Duration {
        LONG * 1000
    }

    fn put<'a>(&'a self, key: &'a str, bytes: Bytes) -> Answer<'a, ()> {
        self.change(key, Some(bytes))
    }

    fn remove<'a>(&'a self, key: &'a str) -> Answer<'a, ()> {
        self.change(key, None)
    }

    fn get<'a>(&'a self, key: &'a str) -> Answer<'a, Option<Bytes>> {
        let is_warm = self.world.state().warm.iter().any(|warm| warm == key);
        if !is_warm
            && self.world.state().classes.get(key).is_some_and(|class| *class != "GLACIER_IR")
        {
            return Box::pin(async { Err(Error::Archived("archived".into())) });
        }
        self.request(move |state| {
            if state.missed_reads > 0 && key.contains("/d/") {
                state.missed_reads -= 1;
                return None;
            }
            let mut bytes = state.objects.get(key)?.0.to_vec();
            let position = self.roll(bytes.len());
            match self.lies(key).then(|| self.roll(4)) {
                None => (),
                Some(0) => bytes[position] ^= 1,
                Some(1) => bytes.truncate(position),
                Some(2) => bytes = state.objects.range(key.to_owned()..).nth(1)?.1.0.to_vec(),
                Some(_) => return None,
            }
            Some(bytes.into())
        })
    }

    fn length<'a>(&'a self, key: &'a str) -> Answer<'a, Option<u64>> {
        self.request(move |state| Some(state.objects.get(key)?.0.len() as u64))
    }

    fn items<'a>(&'a self, folder: &'a str) -> Answer<'a, Vec<Item>> {
        let page = move |state: &mut State| -> Vec<Item> {
            let is_blank = state.is_lagging || state.blank_folder.as_deref() == Some(folder);
            let shown = state.below(folder).filter(|_| !is_blank);
            shown
                .map(|(key, (bytes, written))| Item {
                    name: key[folder.len()..].into(),
                    length: bytes.len() as u64,
                    written: *written,
                    class: state.classes.get(key).map(|class| (*class).into()),
                })
                .collect()
        };
        Box::pin(async move {
            let mut items = self.request(page).await?;
            if !items.is_empty() && self.once_in(3) {
                // In two pages, of different times.
                let next = items.split_off(self.roll(items.len())).remove(0).name;
                items
                    .extend(self.request(page).await?.into_iter().filter(|item| item.name >= next));
            }
            if !items.is_empty() && self.lies(folder) {
                items.remove(self.roll(items.len()));
            }
            Ok(items)
        })
    }

    fn folders<'a>(&'a self, folder: &'a str) -> Answer<'a, Vec<String>> {
        self.request(move |state| {
            let names = state
                .below(folder)
                .filter_map(|(key, _)| Some(key[folder.len()..].split_once('/')?.0));
            names.collect::<BTreeSet<_>>().into_iter().map(String::from).collect()
        })
    }
}
