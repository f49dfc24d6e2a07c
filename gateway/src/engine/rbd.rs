//! The RBD engine: serves volumes that are images of Ceph RBD, through the librbd of the host.
//!
//! Called by sessions. Knows: connections, locks, what is stored with an image. Must not know:
//! links. A write is durable when it is answered, because the library's cache is off, unless the
//! image's own options turn it on.
//!
//! - `name`: which image a volume is. `clients`: connections to a cluster. `client_file`: the
//!   connections of earlier processes.
//! - `holder`: takes an image and gives it back; `record`: what it stores there.
//! - `takeover`: gets an image from the source of a migration.
//! - `volume`: serves requests. `blocking_calls`: threads for calls that may hang.

mod blocking_calls;
mod client_file;
mod clients;
mod holder;
mod name;
mod record;
mod takeover;
mod volume;

use super::{
    Engine, EngineAnswer, EngineTraits, Legacy, OpenError, Passed, Standing, Turn, Wanted, replaced,
};
use crate::config::{Ceph, Config};
use crate::engine::buffer::BufferPool;
use blocking_calls::{DroppedApart, apart};
use bytes::Bytes;
use client_file::Known;
use clients::{Clients, Opened, refused};
use futures_util::future::BoxFuture;
use holder::Holder;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;
use record::Record;
use spline_link::Identity;
use spline_rbd::{Errno, ImageName, RbdError};
use spline_types::limits::VOLUME_BYTES_MAX;
use spline_types::{BlockRequest, BlockSize, Epoch, Fault, Geometry, VolumeLimits, VolumeName};
use std::collections::{HashMap, HashSet};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;
use takeover::{Takeover, epoch_of};
use tokio::sync::{Semaphore, watch};
use tokio::time::timeout;
use tokio_util::task::TaskTracker;
use volume::{Stage, Volume, usable};

/// The prefix of these volumes' names.
pub(crate) const PREFIX: &str = "rbd:";
/// Smaller discards cost as much as writes, and often give no space back (Ceph's
/// `rbd_discard_granularity_bytes`).
const DISCARD_BYTES: u32 = 64 << 10;
/// Longest wait until an image is open, before nebd is told that Ceph does not answer. nebd tries
/// again. Taking a dead client's lock takes one or two seconds.
const OPEN_LIMIT: Duration = Duration::from_secs(15);
/// Longest wait until an image is given back. The call goes on, but nobody waits for it.
const CLOSE_LIMIT: Duration = Duration::from_secs(5);
/// Longest wait for Ceph to tell who has an image.
const PROVE_LIMIT: Duration = Duration::from_secs(5);

/// Opens volumes that are RBD images.
pub(crate) struct Rbd {
    clusters: HashMap<String, Arc<Cluster>>,
    holder: Arc<Holder>,
    limits: HashMap<VolumeName, VolumeLimits>,
    buffers: BufferPool,
    images: Arc<Images>,
    /// Number of images that librbd has open.
    open: watch::Sender<usize>,
    /// Limit for each volume.
    inflight_bytes: u64,
}

struct Cluster {
    config: Ceph,
    clients: Arc<Clients>,
}

/// The images that this process has open, so that none is opened under two names.
#[derive(Default)]
struct Images {
    open: Mutex<HashMap<Identity, VolumeName>>,
    /// Volumes that are being opened. If Ceph does not answer, that goes on after nebd was told so.
    opening: Mutex<HashSet<VolumeName>>,
    count: Gauge,
}

/// An entry among the volumes that are being opened.
struct Opening(Arc<Images>, VolumeName);

impl Drop for Opening {
    fn drop(&mut self) {
        self.0.opening.lock().unwrap_or_else(PoisonError::into_inner).remove(&self.1);
    }
}

/// An entry among the open images.
struct Entry {
    images: Arc<Images>,
    identity: Identity,
    /// False for an image that waits: it is opened a second time for the takeover.
    is_listed: bool,
}

impl Drop for Entry {
    fn drop(&mut self) {
        if self.is_listed {
            self.images.open.lock().unwrap_or_else(PoisonError::into_inner).remove(&self.identity);
        }
        self.images.count.dec();
    }
}

impl Images {
    fn begin(self: &Arc<Self>, name: &VolumeName) -> Result<Opening, OpenError> {
        let mut opening = self.opening.lock().unwrap_or_else(PoisonError::into_inner);
        match opening.insert(name.clone()) {
            true => Ok(Opening(Arc::clone(self), name.clone())),
            false => Err(silent(name)),
        }
    }

    fn enter(self: &Arc<Self>, identity: Identity, name: &VolumeName) -> Result<Entry, OpenError> {
        let mut open = self.open.lock().unwrap_or_else(PoisonError::into_inner);
        match open.get(&identity) {
            Some(other) if other == name => {
                return Err(OpenError::Unavailable(format!(
                    "image is still being closed, try again: volume={name}"
                )));
            }
            Some(other) => {
                return Err(OpenError::Held(format!(
                    "image is exported here by another name: volume={name} other={other}; use \
                     that name"
                )));
            }
            None => {}
        }
        open.insert(identity, name.clone());
        Ok(self.entry(identity, true))
    }

    fn entry(self: &Arc<Self>, identity: Identity, is_listed: bool) -> Entry {
        self.count.inc();
        Entry { images: Arc::clone(self), identity, is_listed }
    }
}

/// What an image is opened for.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Purpose {
    Read,
    Write,
    /// To read it while the source of a migration writes. librbd opens it read-only, and then
    /// neither watches it, nor takes its lock, nor keeps its object map.
    Wait,
}

/// An image that has been opened for a session.
struct Ready {
    opened: Opened,
    entry: Entry,
    record: Option<Record>,
    /// If it waits: the source's session, and the first one since which nobody else had the image.
    waits_for: Option<(Epoch, Epoch)>,
    read_only: bool,
    without_lock: bool,
    volatile_cache: bool,
    length: u64,
}

impl Rbd {
    /// `id` is the gateway's stable name.
    pub(crate) fn new(
        config: &Config,
        id: &str,
        buffers: BufferPool,
        registry: &mut Registry,
    ) -> Self {
        let known = Arc::new(Known::at(config.ceph_file()));
        let open = watch::Sender::new(0);
        let connections = Gauge::default();
        let cluster = |ceph: &Ceph| {
            let clients =
                Arc::new(Clients::new(ceph, Arc::clone(&known), open.clone(), connections.clone()));
            (ceph.name.clone(), Arc::new(Cluster { config: ceph.clone(), clients }))
        };
        let limits = config.limits.iter().filter_map(|limit| {
            let name: VolumeName = limit.volume.parse().ok()?;
            // The config has been checked.
            name.as_str().starts_with(PREFIX).then(|| Some((name, limit.limits().ok()?)))?
        });
        let images = Arc::<Images>::default();
        let registry = registry.sub_registry_with_prefix("spline_gateway");
        registry.register("ceph_images", "Open RBD images", images.count.clone());
        let clusters: HashMap<_, _> = config.ceph.iter().map(cluster).collect();
        registry.register(
            "ceph_connections",
            "Connections to Ceph, a dozen threads each",
            connections,
        );
        let shut_out = Counter::default();
        registry.register(
            "ceph_sources_shut_out",
            "Takeovers of RBD images whose source did not release the lock",
            shut_out.clone(),
        );
        let holder = Arc::new(Holder { known, gateway: id.to_owned(), shut_out });
        Self {
            clusters,
            holder,
            limits: limits.collect(),
            buffers,
            images,
            open,
            inflight_bytes: config.inflight_bytes.0,
        }
    }

    /// Waits until every image is closed. Otherwise Ceph would take this process for alive for
    /// another half minute, and whoever changes an image, for example by a snapshot, would wait for
    /// it.
    pub(crate) async fn closed(&self) {
        // The sender lives as long as this.
        let closed =
            timeout(CLOSE_LIMIT, self.open.subscribe().wait_for(|open| *open == 0)).await.is_ok();
        if !closed {
            tracing::warn!(
                images = *self.open.borrow(),
                "images are not closed in time, because Ceph does not answer"
            );
        }
    }

    /// Whether a name means an image. Without Ceph in its config, a gateway serves volumes of the
    /// cluster that were named so before names with this prefix had a meaning.
    pub(crate) fn serves(&self, name: &VolumeName, has_cluster: bool) -> bool {
        name.as_str().starts_with(PREFIX) && (!self.clusters.is_empty() || !has_cluster)
    }

    fn place(&self, name: &VolumeName) -> Result<(Arc<Cluster>, ImageName), OpenError> {
        let text = name.as_str().strip_prefix(PREFIX).unwrap_or_default();
        let (cluster, at) = name::parse(text).map_err(OpenError::NotFound)?;
        match self.clusters.get(&cluster) {
            Some(found) => Ok((Arc::clone(found), at)),
            None => Err(OpenError::NotFound(format!(
                "this gateway has no such Ceph cluster, add a section [[ceph]] to its config: \
                 volume={name} name={cluster:?}"
            ))),
        }
    }

    /// Opens an image and takes its lock.
    pub(crate) async fn open(
        &self,
        name: &VolumeName,
        wanted: Wanted,
    ) -> Result<Arc<dyn Engine>, OpenError> {
        let (cluster, at) = self.place(name)?;
        let (holder, images, volume) =
            (Arc::clone(&self.holder), Arc::clone(&self.images), name.clone());
        let clients = Arc::clone(&cluster.clients);
        let work = {
            let (cluster, at, opening) =
                (Arc::clone(&cluster), at.clone(), self.images.begin(name)?);
            move || {
                let _opening = opening;
                open(&cluster, &at, &volume, &holder, &images, &wanted)
            }
        };
        let (holder, volume) = (Arc::clone(&self.holder), name.clone());
        let unwanted = move |ready: Result<Ready, OpenError>| {
            if let Ok(Ready { opened, entry, record: Some(record), .. }) = ready {
                holder.give_back(&opened, &volume, entry.identity, &record);
            }
        };
        let ready =
            timeout(OPEN_LIMIT, apart(work, unwanted)).await.map_err(|_| silent(name))???;
        Ok(self.engine(name, at, &cluster.config, clients, ready, true))
    }

    /// Opens an image whose lock an earlier process of this gateway still has.
    pub(crate) async fn adopt(
        &self,
        name: &VolumeName,
        legacy: &Legacy,
    ) -> Result<Arc<dyn Engine>, OpenError> {
        let (cluster, at) = self.place(name)?;
        let (holder, images, volume) =
            (Arc::clone(&self.holder), Arc::clone(&self.images), name.clone());
        let clients = Arc::clone(&cluster.clients);
        let (identity, epoch) = (legacy.identity, legacy.epoch);
        let work = {
            let (cluster, at, opening) =
                (Arc::clone(&cluster), at.clone(), self.images.begin(name)?);
            move || {
                let _opening = opening;
                let purpose = if epoch.get() == 0 { Purpose::Read } else { Purpose::Write };
                let mut ready = look(&cluster, &at, &volume, &images, Some(identity), purpose)?;
                if purpose == Purpose::Write {
                    let last = holder.last(&ready.opened, &volume)?;
                    let ours = last.filter(|last| last.epoch == epoch);
                    let lost = || {
                        OpenError::Held(format!(
                            "another gateway has opened the image: volume={volume}"
                        ))
                    };
                    ready.record = Some(ours.ok_or_else(lost)?);
                    let failed = |error| refused(volume.as_str(), &error);
                    if !takeover::is_offered(&ready.opened, epoch).map_err(failed)? {
                        takeover::offer(&ready.opened, epoch).map_err(failed)?;
                    }
                }
                Ok(ready)
            }
        };
        let ready = timeout(OPEN_LIMIT, apart(work, drop)).await.map_err(|_| silent(name))???;
        Ok(self.engine(name, at, &cluster.config, clients, ready, false))
    }

    fn engine(
        &self,
        name: &VolumeName,
        at: ImageName,
        config: &Ceph,
        clients: Arc<Clients>,
        ready: Ready,
        is_ours: bool,
    ) -> Arc<dyn Engine> {
        let own = ready.record.as_ref().map(|record| (record.epoch, record.since));
        let (epoch, run_since) = own.or(ready.waits_for).unwrap_or((Epoch::new(0), Epoch::new(0)));
        let traits = EngineTraits {
            volatile_cache: ready.volatile_cache,
            read_only: ready.read_only,
            fast_zero: true,
            rotational: false,
            discard_bytes: DISCARD_BYTES,
            identity: ready.entry.identity,
            epoch,
            run_since,
            on_unavailable: config.on_unavailable,
        };
        let size = usable(ready.length);
        let opened = Arc::new(DroppedApart::new(ready.opened));
        let volume = Arc::new(Volume {
            name: name.clone(),
            at,
            clients,
            holder: Arc::clone(&self.holder),
            traits,
            record: ready.record,
            waits: ready.waits_for.is_some(),
            buffers: self.buffers.clone(),
            size: AtomicU64::new(size),
            length: AtomicU64::new(ready.length),
            standing: watch::Sender::new(Standing { size, lost: false }),
            stage: watch::Sender::new(Stage::Adopted(Arc::clone(&opened))),
            left: AtomicBool::new(false),
            taking: TaskTracker::new(),
            room: Volume::room(self.inflight_bytes),
            statuses: Volume::statuses(),
            proving: Arc::new(Semaphore::new(1)),
        });
        if is_ours {
            volume.attend(&opened);
            volume.stage.send_replace(Stage::Serving(opened));
        }
        let limits = self.limits.get(name).copied().unwrap_or(VolumeLimits::NONE);
        Arc::new(RbdEngine {
            volume,
            limits: watch::Sender::new(limits),
            entry: Mutex::new(Some(ready.entry)),
        })
    }
}

fn silent(name: &VolumeName) -> OpenError {
    OpenError::Unavailable(format!(
        "Ceph does not answer, or only some of its servers do: volume={name} \
         limit={OPEN_LIMIT:?}; see ceph -s"
    ))
}

/// Opens an image and takes its lock. If it can not be written and nobody wants to write, only
/// opens it. Blocks.
fn open(
    cluster: &Cluster,
    at: &ImageName,
    volume: &VolumeName,
    holder: &Holder,
    images: &Arc<Images>,
    wanted: &Wanted,
) -> Result<Ready, OpenError> {
    let reader = || look(cluster, at, volume, images, wanted.known, Purpose::Read);
    if at.snapshot.is_some() {
        return match wanted.read_only {
            true => reader(),
            false => Err(OpenError::NotFound(format!(
                "a snapshot can only be read, add --read-only: volume={volume}"
            ))),
        };
    }
    if wanted.turn != Turn::Alone {
        let purpose = if wanted.turn == Turn::Wait { Purpose::Wait } else { Purpose::Write };
        return migrate(
            look(cluster, at, volume, images, wanted.known, purpose)?,
            at,
            volume,
            holder,
            wanted,
        );
    }
    let taken = look(cluster, at, volume, images, wanted.known, Purpose::Write).and_then(|ready| {
        let record =
            holder.take(&ready.opened, volume, ready.entry.identity, wanted, ready.without_lock)?;
        Ok(Ready { record: Some(record), ..ready })
    });
    match taken {
        Err(OpenError::Held(_) | OpenError::NotFound(_)) if wanted.read_only => reader(),
        taken => taken,
    }
}

/// Lets an open image wait, or takes it over. Blocks.
fn migrate(
    ready: Ready,
    at: &ImageName,
    volume: &VolumeName,
    holder: &Holder,
    wanted: &Wanted,
) -> Result<Ready, OpenError> {
    if ready.without_lock {
        return Err(OpenError::NotFound(format!(
            "image has no exclusive lock, which a migration needs: volume={volume}; end its \
             export, and turn it on with rbd feature enable {} exclusive-lock",
            path(at)
        )));
    }
    let takeover = Takeover { holder, opened: &ready.opened, volume, seen: wanted.resumes };
    if wanted.turn == Turn::Take {
        return Ok(Ready { record: Some(takeover.run(ready.entry.identity)?), ..ready });
    }
    let last = takeover.source()?;
    takeover.check_release(last.as_ref())?;
    let epoch = wanted.resumes.unwrap_or(epoch_of(last.as_ref()));
    let since = last.map_or(epoch, |last| last.since.min(epoch));
    Ok(Ready { waits_for: Some((epoch, since)), ..ready })
}

/// Opens an image and finds out its properties. Blocks.
fn look(
    cluster: &Cluster,
    at: &ImageName,
    volume: &VolumeName,
    images: &Arc<Images>,
    known: Option<Identity>,
    purpose: Purpose,
) -> Result<Ready, OpenError> {
    let read_only = purpose == Purpose::Read;
    let failed = |error: RbdError| refused(volume.as_str(), &error);
    let opened = cluster.clients.open(at, purpose != Purpose::Write).map_err(failed)?;
    let image = &opened.image;
    let identity = identity(&opened, at).map_err(failed)?;
    if let Some(known) = known.filter(|known| *known != identity) {
        return Err(replaced(volume, identity, known));
    }
    let without_lock = !read_only && !image.has_lock().map_err(failed)?;
    if without_lock && !cluster.config.without_lock.iter().any(|allowed| *allowed == path(at)) {
        let path = path(at);
        return Err(OpenError::NotFound(format!(
            "image has no exclusive lock, so that two guests could write it: volume={volume}; \
             turn it on with rbd feature enable {path} exclusive-lock, or accept that with \
             without_lock = [\"{path}\"] in [[ceph]] of the gateway's config"
        )));
    }
    let length = image.size().map_err(failed)?;
    if !(1..=VOLUME_BYTES_MAX).contains(&usable(length)) {
        return Err(OpenError::NotFound(format!(
            "image is empty or too large for a volume: volume={volume} bytes={length} \
             limit={VOLUME_BYTES_MAX}"
        )));
    }
    let volatile_cache = !read_only && image.is_cached().map_err(failed)?;
    let entry = match purpose {
        Purpose::Wait => images.entry(identity, false),
        Purpose::Read | Purpose::Write => images.enter(identity, volume)?,
    };
    Ok(Ready {
        opened,
        entry,
        record: None,
        waits_for: None,
        read_only,
        without_lock,
        volatile_cache,
        length,
    })
}

/// The image as the rbd tools write it.
fn path(at: &ImageName) -> String {
    match at.namespace.as_str() {
        "" => format!("{}/{}", at.pool, at.image),
        namespace => format!("{}/{namespace}/{}", at.pool, at.image),
    }
}

/// Identifies an image by the ids of cluster, pool and image, which are never used again. The
/// highest bit tells it from other engines'.
fn identity(opened: &Opened, at: &ImageName) -> Result<Identity, RbdError> {
    let (pool, id) = opened.image.id()?;
    let snapshot = at.snapshot.as_deref().unwrap_or_default();
    let (high, low) = (
        hash(opened.connection.client().fsid()),
        hash(&format!("{pool}/{}/{id}@{snapshot}", at.namespace)),
    );
    Identity::new(high | 1 << 63, low)
        .ok_or(RbdError::Call { call: "rbd_get_id", errno: Errno::INVAL })
}

/// FNV-1a, 64 bits. It must stay the same in every version, because running nebds know the result.
fn hash(text: &str) -> u64 {
    text.bytes().fold(0xcbf2_9ce4_8422_2325, |hash, byte| {
        (hash ^ u64::from(byte)).wrapping_mul(0x0100_0000_01b3)
    })
}

/// Serves an RBD image as a volume.
struct RbdEngine {
    volume: Arc<Volume>,
    limits: watch::Sender<VolumeLimits>,
    /// Removed when the image is closed.
    entry: Mutex<Option<Entry>>,
}

impl RbdEngine {
    /// Waits for running requests and gives the image back. Returns false if this process may still
    /// take it.
    async fn end(&self) -> bool {
        let volume = &self.volume;
        let stage = volume.stage.send_replace(Stage::Ended);
        volume.taking.close();
        let mut entry = self.entry.lock().unwrap_or_else(PoisonError::into_inner).take();
        let opened = match stage {
            Stage::Serving(opened) => opened,
            // An attempt to take the image gives it back when it sees that the session has ended.
            // Until then nobody may open it here. A lost image may still be releasing its lock.
            Stage::Taking | Stage::Lost => {
                let (taking, entry) = (volume.taking.clone(), entry.take());
                let ended = tokio::spawn(async move {
                    taking.wait().await;
                    drop(entry);
                });
                return timeout(CLOSE_LIMIT, ended).await.is_ok();
            }
            // Dropping the image closes it.
            Stage::Adopted(_) | Stage::Ended => return true,
        };
        opened.drain().await;
        let volume = Arc::clone(volume);
        let give_back = move || {
            volume.give_back(&opened);
            drop(opened);
            drop(entry);
        };
        let given_back = timeout(CLOSE_LIMIT, apart(give_back, drop)).await;
        if !matches!(given_back, Ok(Ok(()))) {
            tracing::warn!(
                volume = %self.volume.name,
                "image is not given back yet, because Ceph does not answer"
            );
            return false;
        }
        true
    }
}

impl Engine for RbdEngine {
    fn name(&self) -> &'static str {
        "rbd"
    }

    fn geometry(&self) -> Geometry {
        Geometry { size: self.volume.size.load(Ordering::Acquire), block_size: BlockSize::B512 }
    }

    fn traits(&self) -> EngineTraits {
        self.volume.traits
    }

    fn waits(&self) -> bool {
        self.volume.waits
    }

    fn serve(&self) {
        self.volume.take_over();
    }

    fn prove(&self, by_name: bool) -> BoxFuture<'_, Result<(), OpenError>> {
        let volume = Arc::clone(&self.volume);
        Box::pin(async move {
            let again =
                |why: &str| OpenError::Unavailable(format!("{why}: volume={}", volume.name));
            let opened = match volume.stage.borrow().clone() {
                Stage::Serving(opened) => opened,
                Stage::Lost => return Ok(()),
                _ => return Err(again("the image is being reopened, try again")),
            };
            // A thread that hangs keeps the turn.
            let turn = timeout(PROVE_LIMIT, Arc::clone(&volume.proving).acquire_owned()).await;
            let turn = turn.map_err(|_| again("Ceph does not answer"))?;
            let (has_lock, asked) = (volume.has_lock(), Arc::clone(&volume));
            let look = move || {
                let _turn = turn;
                let owner = if has_lock { opened.image.owner()? } else { None };
                let is_ours =
                    !has_lock || owner.is_some_and(|owner| owner.0 == opened.connection.address());
                Ok::<_, RbdError>((is_ours && !asked.waits_in_vain(&opened), opened.image.name()?))
            };
            let found = timeout(PROVE_LIMIT, apart(look, drop)).await;
            let found = found.map_err(|_| again("Ceph does not answer"))??;
            match found {
                // The next request opens the image again.
                Err(error) if error.errno() == Some(Errno::SHUTDOWN) => Ok(()),
                Err(error) => Err(refused(volume.name.as_str(), &error)),
                Ok((false, _)) => {
                    volume.lose();
                    Ok(())
                }
                Ok((true, name)) if by_name && name != volume.at.image => Err(again(&format!(
                    "the image served under this name has been renamed, end its exports first: \
                     name={name}"
                ))),
                Ok((true, _)) => Ok(()),
            }
        })
    }

    fn standing(&self) -> watch::Receiver<Standing> {
        self.volume.standing.subscribe()
    }

    /// They are those of the config, which does not change while the process runs.
    fn limits(&self) -> watch::Receiver<VolumeLimits> {
        self.limits.subscribe()
    }

    fn execute(
        &self,
        request: BlockRequest,
        payload: Bytes,
    ) -> BoxFuture<'static, Result<EngineAnswer, Fault>> {
        Box::pin(Arc::clone(&self.volume).execute(request, payload))
    }

    /// The next process opens the image, but can take the lock only after
    /// [`release`](Engine::release).
    fn pass(&self) -> BoxFuture<'_, Result<Passed, OpenError>> {
        Box::pin(std::future::ready(Ok(Passed::default())))
    }

    fn is_taken_by_adoption(&self) -> bool {
        false
    }

    fn leave(&self) {
        self.volume.left.store(true, Ordering::Release);
    }

    fn release(&self) -> BoxFuture<'_, bool> {
        Box::pin(self.end())
    }

    fn close(&self) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            self.end().await;
        })
    }
}
