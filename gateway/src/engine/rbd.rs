//! The RBD engine: serves volumes that are images of Ceph RBD, through the librbd of the host.
//!
//! Called by sessions. Knows: connections, locks, what is stored with an image. Must not know:
//! links. A write is durable when it is answered, because the library's cache is off, unless the
//! image's own options turn it on.
//!
//! - `open`: opens an image for a session. `image_table`: the images that are open. `engine`: the
//!   `Engine` of one of them. `volume`: serves its requests.
//! - `name`: which image a volume is. `connections`: connections to a cluster. `client_file`: the
//!   connections of earlier processes.
//! - `exclusive_lock`: takes an image and gives it back; `session_record`: what it stores there.
//! - `takeover`: gets an image from the source of a migration, by `takeover_notes`.
//! - `move_record`: what an image remembers of moves.
//! - `blocking_calls`: threads for calls that may hang.

mod blocking_calls;
mod client_file;
mod connections;
mod engine;
mod exclusive_lock;
mod image_table;
mod move_record;
mod name;
mod open;
mod session_record;
mod takeover;
mod takeover_notes;
mod volume;

use super::{Content, Engine, EngineStatus, EngineTraits, InheritedVolume, OpenError, OpenOptions};
use crate::config::{Ceph, Config};
use crate::engine::buffer::BufferPool;
use blocking_calls::{DroppedApart, apart};
use client_file::ClientFile;
use connections::{Connections, refused};
use engine::RbdEngine;
use exclusive_lock::Holder;
use image_table::ImageTable;
use open::{Purpose, ReadyImage, inspect, open};
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;
use spline_rbd::ImageName;
use spline_types::lock::Mutex;
use spline_types::{Epoch, VolumeLimits, VolumeName};
use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::time::Duration;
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

/// Opens volumes that are RBD images.
pub(crate) struct Rbd {
    clusters: HashMap<String, Arc<Cluster>>,
    holder: Arc<Holder>,
    limits: HashMap<VolumeName, VolumeLimits>,
    buffers: BufferPool,
    images: Arc<ImageTable>,
    /// Number of images that librbd has open.
    open: watch::Sender<usize>,
    /// Limit for each volume.
    inflight_bytes: u64,
}

struct Cluster {
    config: Ceph,
    connections: Arc<Connections>,
}

impl Rbd {
    /// `id` is the gateway's stable name.
    pub(crate) fn new(
        config: &Config,
        id: &str,
        buffers: BufferPool,
        registry: &mut Registry,
    ) -> Self {
        let client_file = Arc::new(ClientFile::at(config.ceph_file()));
        let open = watch::Sender::new(0);
        let connection_count = Gauge::default();
        let cluster = |ceph: &Ceph| {
            let connections = Arc::new(Connections::new(
                ceph,
                Arc::clone(&client_file),
                open.clone(),
                connection_count.clone(),
            ));
            (ceph.name.clone(), Arc::new(Cluster { config: ceph.clone(), connections }))
        };

        let limits = config.limits.iter().filter_map(|limit| {
            let name: VolumeName = limit.volume.parse().ok()?;
            // The config has been checked.
            name.as_str().starts_with(PREFIX).then(|| Some((name, limit.limits().ok()?)))?
        });

        let images = Arc::<ImageTable>::default();
        let registry = registry.sub_registry_with_prefix("spline_gateway");
        registry.register("ceph_images", "Open RBD images", images.count.clone());
        let clusters: HashMap<_, _> = config.ceph.iter().map(cluster).collect();
        registry.register(
            "ceph_connections",
            "Connections to Ceph, a dozen threads each",
            connection_count,
        );
        let blocklisted = Counter::default();
        registry.register(
            "ceph_sources_shut_out",
            "Takeovers of RBD images whose source did not release the lock",
            blocklisted.clone(),
        );

        let holder = Arc::new(Holder { client_file, gateway: id.to_owned(), blocklisted });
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

    fn locate(&self, name: &VolumeName) -> Result<(Arc<Cluster>, ImageName), OpenError> {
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

    /// Runs `work`, which opens or creates the image, [`apart`] and for at most [`OPEN_LIMIT`].
    async fn opening<T: Send + 'static>(
        &self,
        name: &VolumeName,
        work: impl FnOnce() -> T + Send + 'static,
        unwanted: impl FnOnce(T) + Send + 'static,
    ) -> Result<T, OpenError> {
        let entry = self.images.begin(name)?;
        let work = move || {
            let _entry = entry;
            work()
        };
        timeout(OPEN_LIMIT, apart(work, unwanted)).await.map_err(|_| no_answer(name))?
    }

    /// Creates an image, unless it exists.
    pub(crate) async fn create(&self, name: &VolumeName, bytes: u64) -> Result<(), OpenError> {
        let (cluster, at) = self.locate(name)?;
        let work = move || cluster.connections.create(&at, bytes);
        let created = self.opening(name, work, drop).await?;
        created.map_err(|error| refused(name.as_str(), &error))
    }

    /// Opens an image and takes its lock.
    pub(crate) async fn open(
        &self,
        name: &VolumeName,
        options: OpenOptions,
    ) -> Result<Arc<dyn Engine>, OpenError> {
        let (cluster, at) = self.locate(name)?;
        let (holder, images, volume) =
            (Arc::clone(&self.holder), Arc::clone(&self.images), name.clone());
        let work = {
            let (cluster, at) = (Arc::clone(&cluster), at.clone());
            move || open(&cluster, &at, &volume, &holder, &images, &options)
        };
        let (holder, volume) = (Arc::clone(&self.holder), name.clone());
        let unwanted = move |ready: Result<ReadyImage, OpenError>| {
            if let Ok(ReadyImage { opened, entry, record: Some(record), .. }) = ready {
                holder.give_back(&opened, &volume, entry.identity, &record);
            }
        };
        let ready = self.opening(name, work, unwanted).await??;
        Ok(self.engine(name, at, &cluster, ready, true))
    }

    /// Opens an image whose lock an earlier process of this gateway still has.
    pub(crate) async fn adopt(
        &self,
        name: &VolumeName,
        inherited: &InheritedVolume,
    ) -> Result<Arc<dyn Engine>, OpenError> {
        let (cluster, at) = self.locate(name)?;
        let (holder, images, volume) =
            (Arc::clone(&self.holder), Arc::clone(&self.images), name.clone());
        let (known, epoch) = (Some(inherited.identity), inherited.epoch);

        let work = {
            let (cluster, at) = (Arc::clone(&cluster), at.clone());
            move || {
                let purpose = if epoch.get() == 0 { Purpose::Read } else { Purpose::Write };
                let mut ready =
                    inspect(&cluster, &at, &volume, &images, known, Content::Valid, purpose)?;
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
                    if !takeover_notes::is_offered(&ready.opened, epoch).map_err(failed)? {
                        takeover_notes::offer(&ready.opened, epoch).map_err(failed)?;
                    }
                }
                Ok::<_, OpenError>(ready)
            }
        };

        let ready = self.opening(name, work, drop).await??;
        Ok(self.engine(name, at, &cluster, ready, false))
    }

    fn engine(
        &self,
        name: &VolumeName,
        at: ImageName,
        cluster: &Cluster,
        ready: ReadyImage,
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
            on_unavailable: cluster.config.on_unavailable,
        };

        let size = usable(ready.length);
        let opened = Arc::new(DroppedApart::new(ready.opened));
        let volume = Arc::new(Volume {
            name: name.clone(),
            at,
            connections: Arc::clone(&cluster.connections),
            holder: Arc::clone(&self.holder),
            traits,
            record: ready.record,
            waits: ready.waits_for.is_some(),
            buffers: self.buffers.clone(),
            size: AtomicU64::new(size),
            length: AtomicU64::new(ready.length),
            status: watch::Sender::new(EngineStatus { size, lost: false }),
            stage: watch::Sender::new(Stage::Adopted(Arc::clone(&opened))),
            left: AtomicBool::new(false),
            move_record: watch::Sender::new(ready.move_record),
            taking: TaskTracker::new(),
            room: Volume::room(self.inflight_bytes),
            block_statuses: Volume::block_statuses(),
            verifying: Arc::new(Semaphore::new(1)),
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
            unmoved_at: tokio::sync::Mutex::new(std::time::Instant::now()),
        })
    }
}

fn no_answer(name: &VolumeName) -> OpenError {
    OpenError::Unavailable(format!(
        "Ceph does not answer, or only some of its servers do: volume={name} \
         limit={OPEN_LIMIT:?}; see ceph -s"
    ))
}
