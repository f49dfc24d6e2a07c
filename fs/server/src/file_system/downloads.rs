//! The downloads of one file system: shared by all who need them, and kept for some seconds. Must
//! never know about files.

use crate::storage::VolumeIo;
use crate::tier_link::TierLink;
use bytes::Bytes;
use futures_util::future::join_all;
use futures_util::{StreamExt, stream};
use spline_backup::{Error, FRAME_BYTES, TierFolder, TierObject, TierOwner, Urgency};
use spline_tree::{Object, ObjectId, ObjectName, StoredExtent, TierPlace};
use spline_types::Fault;
use spline_types::lock::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::{Arc, Weak};
use std::time::Duration;
use tokio::sync::{Semaphore, watch};
use tokio::time::{Instant, sleep, timeout};

/// What is usually downloaded at once. It brings the neighbours of a small file along.
const UNIT_BYTES: u64 = 1 << 20;
/// The same ahead of a read. Each request costs the store as much as some hundred KiB.
const AHEAD_UNIT_BYTES: u64 = 4 << 20;
/// Whole units are fetched up to this amount, or up to so many times what is needed.
const WHOLE_UNITS_BYTES: u64 = 8 << 20;
const WHOLE_UNITS_FACTOR: u64 = 4;
/// Downloads of either urgency that run at once. At 30 ms each, they move 1 GiB a second.
const PARALLEL: usize = 32;
/// What is kept, with the downloads that run.
const KEPT_BYTES_MAX: u64 = 128 << 20;
const KEPT_FOR: Duration = Duration::from_secs(10);
/// The same for what no read has reached yet.
const AHEAD_KEPT_FOR: Duration = Duration::from_mins(5);
/// A download is given up after so long without progress, and a read after so long in any case.
const DOWNLOAD_LIMIT: Duration = Duration::from_secs(120);
const RETRY_PAUSE: Duration = Duration::from_millis(500);
/// A store that makes no progress for so long counts as stalled.
const STALLED_AFTER: Duration = Duration::from_secs(5);
/// So does one for so long after a failure, which is longer than the next attempt takes.
const FAILURE_STALLS_FOR: Duration = Duration::from_secs(15);
/// For so long the status shows a failure that no success has followed.
const FAILURE_SHOWN_FOR: Duration = Duration::from_mins(10);
/// Downloads of one verification that run at once.
const VERIFIED_AT_ONCE: usize = 8;
/// A part is copied if it would keep so many times its bytes in memory.
const COPIED_SHARE: usize = 4;

type Download = watch::Receiver<Option<Result<Bytes, Error>>>;

/// Whole frames of one object.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Unit {
    object: ObjectName,
    start: u64,
    end: u64,
}

impl Unit {
    /// Those of its frames that an extent has.
    fn frames_of(self, stored: StoredExtent) -> Self {
        let Range { start, end } = stored.extent.in_object();
        let start = self.start.max(start / FRAME_BYTES * FRAME_BYTES);
        let end = self.end.min(end.next_multiple_of(FRAME_BYTES));
        if start < end { Self { start, end, ..self } } else { self }
    }
}

struct Entry {
    download: Download,
    kept_until: Instant,
}

impl Entry {
    fn has_failed(&self) -> bool {
        matches!(*self.download.borrow(), Some(Err(_)))
    }
}

struct Failure {
    error: Error,
    at: Instant,
}

#[derive(Default)]
struct Line {
    place: Option<TierPlace>,
    folder: Option<TierFolder>,
    /// Rises when the folder must be opened anew.
    generation: u64,
    /// The store may have lost objects, or have another path.
    needs_listing: bool,
    /// Those who are opening the folder keep this alive.
    opening_since: Weak<Instant>,
    /// Of the store. A success ends it.
    failure: Option<Failure>,
    /// Of one object. It outlasts the successes and outages of other downloads.
    damage: Option<Failure>,
}

/// The way to the folder. Tasks of the shared runtime use it too.
pub(super) struct Folder {
    link: Arc<dyn TierLink>,
    line: Mutex<Line>,
    awaited: Semaphore,
    background: Semaphore,
}

impl Folder {
    /// As it was opened before, if it was.
    pub(super) async fn get(&self) -> Result<TierFolder, Error> {
        let opened = self.line.lock().folder.clone();
        if let Some(folder) = opened { Ok(folder) } else { self.open().await }
    }

    /// Asks the metadata server, and checks the store's place again.
    pub(super) async fn open(&self) -> Result<TierFolder, Error> {
        let generation = self.line.lock().generation;
        let place = self.line.lock().place.clone();
        let place = place.ok_or_else(|| Error::NotFound("the file system has no tier".into()))?;

        let since =
            self.line.lock().opening_since.upgrade().unwrap_or_else(|| Arc::new(Instant::now()));
        self.line.lock().opening_since = Arc::downgrade(&since);
        let opened = self.link.open(place).await?;

        let mut line = self.line.lock();
        if line.generation == generation {
            line.folder = Some(opened.clone());
        }
        Ok(opened)
    }

    /// For new orders, with which the store may have got a new path.
    pub(super) fn forget(&self) {
        let mut line = self.line.lock();
        line.generation += 1;
        line.folder = None;
        line.needs_listing = true;
    }

    pub(super) fn needs_listing(&self) -> bool {
        self.line.lock().needs_listing
    }

    /// `has_recovered`: the objects that the listing before this one has missed are back.
    pub(super) fn note_listing(&self, has_recovered: bool) {
        let mut line = self.line.lock();
        line.needs_listing = false;
        line.damage.take_if(|_| has_recovered);
    }

    /// For how long requests have been waiting without any progress.
    pub(super) fn silent_for(&self) -> Duration {
        let line = self.line.lock();
        let opening = line.opening_since.upgrade().map(|since| since.elapsed());
        opening.max(line.folder.as_ref().map(TierFolder::silent_for)).unwrap_or_default()
    }

    fn is_stalled(&self) -> bool {
        self.silent_for() >= STALLED_AFTER || self.outage().is_some()
    }

    /// Why downloads are being repeated.
    pub(super) fn outage(&self) -> Option<Error> {
        let is_fresh =
            |it: &&Failure| it.error.is_transient() && it.at.elapsed() < FAILURE_STALLS_FOR;
        self.line.lock().failure.as_ref().filter(is_fresh).map(|failure| failure.error.clone())
    }

    /// Why a download has failed lately.
    pub(super) fn failure(&self) -> Option<Error> {
        let line = self.line.lock();
        let mut all = line.failure.iter().chain(&line.damage);
        let shown = all.find(|it| it.at.elapsed() < FAILURE_SHOWN_FOR);
        shown.map(|failure| failure.error.clone())
    }

    /// Returns when a read should fail: it has waited for too long, or is one too many. `refusal`
    /// decides the latter, and begins only when the store has stalled.
    pub(super) async fn end_of_patience(&self, refusal: impl Future<Output = ()>) -> Error {
        let is_crowded = async {
            while !self.is_stalled() {
                sleep(RETRY_PAUSE).await;
            }
            refusal.await
        };

        let too_many = |()| Error::Unavailable("too many reads wait for the store".into());
        timeout(DOWNLOAD_LIMIT, is_crowded).await.map_or_else(|_| self.note_timeout(), too_many)
    }

    fn note_timeout(&self) -> Error {
        let limit = DOWNLOAD_LIMIT.as_secs();
        let error = Error::Unavailable(format!("a download has not ended within {limit} s"));
        self.line.lock().failure = Some(Failure { error: error.clone(), at: Instant::now() });
        error
    }

    async fn download(&self, unit: Unit, urgency: Urgency) -> Result<Bytes, Error> {
        let turn = if urgency == Urgency::Awaited { &self.awaited } else { &self.background };
        let attempts = async {
            let _turn = turn.acquire().await;
            loop {
                match self.noted(self.read(unit, urgency).await) {
                    Err(error) if error.is_transient() => sleep(RETRY_PAUSE).await,
                    result => return result,
                }
            }
        };
        let stall = async {
            let mut moved_at = Instant::now();
            while moved_at.elapsed() < DOWNLOAD_LIMIT {
                sleep(STALLED_AFTER).await;
                if !self.is_stalled() {
                    moved_at = Instant::now();
                }
            }
        };

        tokio::select! {
            result = attempts => result,
            () = stall => Err(self.note_timeout()),
        }
    }

    /// A directory may have a new path, or be unmounted. So its failure counts only after a look
    /// at the store's marker.
    async fn read(&self, unit: Unit, urgency: Urgency) -> Result<Bytes, Error> {
        let (key, known) = (key_of(unit.object), self.get().await?);
        let read = known.read(key, unit.start..unit.end, urgency).await;
        if read.is_ok() || !known.is_directory() {
            return read;
        }

        let checked = self.open().await?;
        checked.read(key, unit.start..unit.end, urgency).await
    }

    /// Downloads extents, even if a download of them is kept. Returns the objects that are
    /// missing, damaged or archived.
    pub(super) async fn verify(
        &self,
        extents: Vec<StoredExtent>,
    ) -> Result<BTreeSet<ObjectId>, Error> {
        let mut reads = stream::iter(merged_frames(&extents))
            .map(|unit| async move {
                (unit, self.noted(self.read(unit, Urgency::Background).await).map(drop))
            })
            .buffer_unordered(VERIFIED_AT_ONCE);

        let mut lost = BTreeSet::new();
        while let Some((unit, read)) = reads.next().await {
            match read {
                Err(error) if concerns_one_object(&error) => _ = lost.insert(unit.object.id),
                read => read?,
            }
        }
        Ok(lost)
    }

    /// Downloads the last frame of an object, which a short one lacks too.
    pub(super) async fn verify_end(&self, object: Object) -> Result<(), Error> {
        let unit = unit_at(object, object.length.saturating_sub(1), FRAME_BYTES);
        self.noted(self.read(unit, Urgency::Background).await).map(drop)
    }

    fn noted(&self, result: Result<Bytes, Error>) -> Result<Bytes, Error> {
        let mut line = self.line.lock();
        line.needs_listing |= matches!(result, Err(Error::Damaged(_)));
        line.failure =
            result.as_ref().err().map(|error| Failure { error: error.clone(), at: Instant::now() });
        if let Some(damage) = line.failure.take_if(|it| concerns_one_object(&it.error)) {
            line.damage = Some(damage);
        }
        result
    }
}

pub(super) fn concerns_one_object(error: &Error) -> bool {
    matches!(error, Error::Damaged(_) | Error::Archived(_))
}

pub(super) fn key_of(ObjectName { version, owner, era, id }: ObjectName) -> TierObject {
    TierObject { id: id.0, owner: TierOwner(owner), era, version }
}

pub(super) fn name_of(TierObject { id, owner, era, version }: TierObject) -> ObjectName {
    ObjectName { version, owner: owner.0, era, id: ObjectId(id) }
}

pub(super) struct Downloads {
    pub(super) folder: Arc<Folder>,
    io: VolumeIo,
    entries: BTreeMap<Unit, Entry>,
}

impl Downloads {
    pub(super) fn new(link: Arc<dyn TierLink>, io: VolumeIo, place: Option<TierPlace>) -> Self {
        let folder = Folder {
            link,
            line: Mutex::new(Line { place, ..Line::default() }),
            awaited: Semaphore::new(PARALLEL),
            background: Semaphore::new(PARALLEL),
        };
        Self { folder: Arc::new(folder), io, entries: BTreeMap::new() }
    }

    /// For new settings, with which the store may have changed too.
    pub(super) fn reopen(&mut self, place: Option<TierPlace>) {
        let mut line = self.folder.line.lock();
        let (generation, needs_listing) = (line.generation + 1, line.needs_listing);
        *line = Line { place, generation, needs_listing, ..Line::default() };
    }

    /// Begins to download extents. The result has the data of each, in their order.
    pub(super) fn begin(
        &mut self,
        extents: &[StoredExtent],
        urgency: Urgency,
    ) -> impl Future<Output = Vec<Result<Bytes, Error>>> + use<> {
        self.begin_and_keep(extents, urgency, UNIT_BYTES, KEPT_FOR)
    }

    /// Downloads what a read will soon ask for.
    pub(super) fn begin_ahead(&mut self, extents: &[StoredExtent]) {
        drop(self.begin_and_keep(extents, Urgency::Background, AHEAD_UNIT_BYTES, AHEAD_KEPT_FOR));
    }

    fn begin_and_keep(
        &mut self,
        extents: &[StoredExtent],
        urgency: Urgency,
        unit_bytes: u64,
        kept_for: Duration,
    ) -> impl Future<Output = Vec<Result<Bytes, Error>>> + use<> {
        let kept_until = Instant::now() + kept_for;
        let whole = BTreeSet::from_iter(extents.iter().flat_map(|it| units_of(it, unit_bytes)));
        let needed_bytes: u64 = extents.iter().map(|it| it.extent.length()).sum();
        let is_scattered = whole.len() as u64 * unit_bytes
            > WHOLE_UNITS_BYTES.max(WHOLE_UNITS_FACTOR * needed_bytes);
        let unit_bytes = if is_scattered { FRAME_BYTES } else { unit_bytes };

        let all = Vec::from_iter(extents.iter().map(|stored| {
            let units = units_of(stored, unit_bytes).map(|unit| self.adapt(unit, stored));
            let units = BTreeSet::from_iter(units);
            let units = units.into_iter().map(|unit| (unit, self.join(unit, urgency, kept_until)));

            let (units, line) = (units.collect(), (Arc::clone(&self.folder), self.io.clone()));
            collect(*stored, units, move |frames| {
                let (folder, io) = line.clone();
                io.run(async move { folder.download(frames, urgency).await })
            })
        }));
        self.prune(Instant::now());
        join_all(all)
    }

    /// The unit to download instead: a larger one that is there already, or less of a damaged one.
    fn adapt(&self, unit: Unit, stored: &StoredExtent) -> Unit {
        let wide = unit_at(stored.object, unit.start, AHEAD_UNIT_BYTES);
        match [wide, unit].map(|it| self.entries.get(&it).map(Entry::has_failed)) {
            [Some(false), _] => wide,
            [_, Some(true)] => unit.frames_of(*stored),
            _ => unit,
        }
    }

    fn join(&mut self, unit: Unit, urgency: Urgency, kept_until: Instant) -> Download {
        if let Some(entry) = self.entries.get_mut(&unit).filter(|entry| !entry.has_failed()) {
            entry.kept_until = kept_until;
            return entry.download.clone();
        }

        let ((done, download), folder) = (watch::channel(None), Arc::clone(&self.folder));
        drop(self.io.spawn(|_| async move {
            tokio::select! {
                result = folder.download(unit, urgency) => drop(done.send(Some(result))),
                () = done.closed() => {}
            }
            Ok(())
        }));
        self.entries.insert(unit, Entry { download: download.clone(), kept_until });
        download
    }

    /// The bytes of the downloads that run.
    pub(super) fn running_bytes(&self) -> u64 {
        let running = self.entries.iter().filter(|(_, entry)| entry.download.borrow().is_none());
        running.map(|(unit, _)| unit.end - unit.start).sum()
    }

    pub(super) fn is_running(&self, id: ObjectId) -> bool {
        self.entries.iter().any(|(unit, it)| unit.object.id == id && it.download.borrow().is_none())
    }

    /// Forgets finished downloads that are old, or too many.
    pub(super) fn prune(&mut self, now: Instant) {
        let mut bytes: u64 = self.entries.keys().map(|unit| unit.end - unit.start).sum();
        let finished = self.entries.iter().filter(|(_, entry)| entry.download.borrow().is_some());
        let finished = BTreeSet::from_iter(finished.map(|(unit, entry)| (entry.kept_until, *unit)));

        for (kept_until, unit) in finished {
            if bytes <= KEPT_BYTES_MAX && now < kept_until {
                break;
            }
            self.entries.remove(&unit);
            bytes -= unit.end - unit.start;
        }
    }
}

fn units_of(stored: &StoredExtent, unit_bytes: u64) -> impl Iterator<Item = Unit> + use<> {
    let (Range { start, end }, object) = (stored.extent.in_object(), stored.object);
    (start / unit_bytes..end.div_ceil(unit_bytes))
        .map(move |index| unit_at(object, index * unit_bytes, unit_bytes))
}

/// The frames of extents, in few units.
fn merged_frames(extents: &[StoredExtent]) -> Vec<Unit> {
    let mut all = BTreeSet::new();
    for stored in extents {
        all.extend(units_of(stored, AHEAD_UNIT_BYTES).map(|unit| unit.frames_of(*stored)));
    }

    let mut merged: Vec<Unit> = Vec::new();
    for unit in all {
        match merged.last_mut() {
            Some(last)
                if last.object == unit.object
                    && unit.start <= last.end
                    && unit.end <= last.start + AHEAD_UNIT_BYTES =>
            {
                last.end = last.end.max(unit.end);
            }
            _ => merged.push(unit),
        }
    }
    merged
}

fn unit_at(object: Object, offset: u64, unit_bytes: u64) -> Unit {
    let start = offset / unit_bytes * unit_bytes;
    Unit { object: object.name, start, end: object.length.clamp(start + 1, start + unit_bytes) }
}

/// The bytes of an extent, from the units that have them. Damage elsewhere in a unit must not fail
/// them, so then their own frames are downloaded `again`.
async fn collect<F: Future<Output = Result<Result<Bytes, Error>, Fault>>>(
    stored: StoredExtent,
    units: Vec<(Unit, Download)>,
    again: impl Fn(Unit) -> F,
) -> Result<Bytes, Error> {
    let stops = || Error::Unavailable("the file server stops".into());
    let (range, mut parts) = (stored.extent.in_object(), Vec::new());
    for (whole, mut download) in units {
        let frames = whole.frames_of(stored);
        let ended = download.wait_for(Option::is_some).await.ok().and_then(|it| it.clone());
        let (unit, data) = match ended.ok_or_else(stops)? {
            Err(Error::Damaged(_)) if frames != whole => {
                (frames, again(frames).await.map_err(|_| stops())??)
            }
            data => (whole, data?),
        };

        let [start, end] =
            [range.start, range.end].map(|at| at.clamp(unit.start, unit.end) - unit.start);
        let part = data.slice(start as usize..end as usize);
        let is_small = part.len() * COPIED_SHARE <= data.len();
        parts.push(if is_small { Bytes::copy_from_slice(&part) } else { part });
    }

    let data = if let [whole] = &parts[..] { whole.clone() } else { parts.concat().into() };
    if data.len() as u64 != range.end - range.start {
        return Err(Error::Damaged(
            "an extent lies outside its object, see `spline fs check NAME`".into(),
        ));
    }
    Ok(data)
}
