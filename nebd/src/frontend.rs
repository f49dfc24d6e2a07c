//! The side of the guests: the NBD server, the vhost-user-blk device, `/dev/nbdX`, and NVMe/TCP.

pub mod connection_id;
pub mod kernel_nbd;
pub(crate) mod listener;
pub mod nbd;
pub mod nvme;
pub mod resources;
pub mod stream;
pub mod vhost;

use crate::backend::export_info::Export;
use crate::backend::inflight::{Inflight, Limits};
use crate::backend::link::Link;
use crate::config::{ExportSettings, NbdSettings};
use crate::frontend::nbd::event_loop::{EventLoop, Setup};
use crate::frontend::nbd::volume::{Volume, area_for};
use crate::frontend::resources::{NbdResources, Resources};
use crate::metrics::Families;
use crate::sys::random::random_instance;
use anyhow::{Context, anyhow};
use nbd::memory_budget::Budget;
use rustix::event::EventfdFlags;
use spline_link::{
    FEATURE_LEND, FEATURE_RING, FEATURE_SHARED, FEATURE_WAITS, Hello, Identity, Mode, VersionRange,
};
use spline_types::Epoch;
use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, channel};
use std::thread::{Builder, JoinHandle};
use std::time::{Duration, Instant};

/// Longest wait for unanswered requests at a clean stop.
pub(crate) const STOP_LIMIT: Duration = Duration::from_secs(2);

/// Where clients connect, once the volume is served.
#[derive(Clone, Debug)]
pub struct Serving {
    /// NBD URIs, or the path of a vhost-user socket.
    pub uris: Vec<String>,
}

/// One way of serving a volume, in flight: over NBD, or as a vhost-user-blk device. Dropping it
/// stops it.
#[derive(Debug)]
pub struct Nebd {
    stop: Stopper,
    thread: Option<JoinHandle<anyhow::Result<()>>>,
    serving: Receiver<Serving>,
}

/// Tells a [`Nebd`] to stop, from any thread.
#[derive(Debug)]
pub struct Stopper(OwnedFd);

impl Stopper {
    fn new() -> anyhow::Result<Self> {
        let flags = EventfdFlags::CLOEXEC | EventfdFlags::NONBLOCK;
        Ok(Self(rustix::event::eventfd(0, flags).context("create an eventfd")?))
    }

    /// A descriptor that becomes readable when the [`Nebd`] must stop.
    fn descriptor(&self) -> anyhow::Result<OwnedFd> {
        self.0.try_clone().context("duplicate the stop descriptor")
    }

    /// Returns at once. Unanswered requests still get `STOP_LIMIT`; then the thread says goodbye to
    /// the gateway and ends.
    pub fn stop(&self) {
        if let Err(error) = rustix::io::write(&self.0, &1u64.to_ne_bytes()) {
            tracing::error!(%error, "thread cannot be told to stop");
        }
    }
}

impl ExportSettings {
    /// The first hello of a link to the gateway.
    pub(crate) fn hello(&self) -> Hello {
        let known = self.known.as_ref();
        let shared = if self.shared { FEATURE_SHARED } else { 0 };
        let waits = if self.migrate { FEATURE_WAITS } else { 0 };
        Hello {
            versions: VersionRange::OURS,
            features: FEATURE_LEND | shared | waits,
            mode: known.map_or(Mode::Open, |known| Mode::Resume { epoch: Epoch::new(known.epoch) }),
            read_only: self.read_only,
            force: self.force,
            instance: random_instance(),
            identity: known.and_then(|known| Identity::new(known.identity.0, known.identity.1)),
            volume: self.volume.clone(),
        }
    }

    /// What guests are told of the volume. Its size and traits are placeholders until the first
    /// welcome; nobody is served before.
    pub(crate) fn shown(&self) -> Export {
        Export {
            description: self.description.clone(),
            read_only: self.read_only,
            ..Export::new(&self.name, 0)
        }
    }
}

impl Nebd {
    /// Starts to serve one export, over NBD, as a device, or both. Returns at once; clients may
    /// connect after [`wait_ready`](Self::wait_ready).
    ///
    /// # Errors
    /// If there are no descriptors or threads left.
    pub fn spawn(
        export: &ExportSettings,
        resources: Resources,
        families: &Families,
    ) -> anyhow::Result<Vec<Self>> {
        let mut running = Vec::new();
        if let (Some(nbd), Some(resources)) = (&export.nbd, resources.nbd) {
            if export.nbd_is_read_only() && !export.read_only {
                tracing::warn!(
                    volume = %export.volume,
                    "NBD clients can only read, because a guest uses the volume as its disk; set \
                     shared = true if guest and clients coordinate their writes, as a cluster file \
                     system does"
                );
            }
            running.push(Self::spawn_nbd(export.clone(), nbd.clone(), resources, families)?);
        }
        if let (Some(device), Some(resources)) = (&export.vhost, resources.vhost) {
            running.push(vhost::spawn(export, device.clone(), resources, families)?);
        }
        Ok(running)
    }

    fn spawn_nbd(
        export: ExportSettings,
        nbd: NbdSettings,
        resources: NbdResources,
        families: &Families,
    ) -> anyhow::Result<Self> {
        let stop = Stopper::new()?;
        let (tell, serving) = channel();
        let export = ExportSettings { read_only: export.nbd_is_read_only(), ..export };
        let metrics = families.of(export.volume.as_str(), "nbd");
        let must_stop = stop.descriptor()?;

        let thread = Builder::new().name("nbd".into()).spawn(move || {
            let now = Instant::now();
            let mut hello = export.hello();
            hello.features |= FEATURE_RING;
            let link = Link::new(export.gateway_socket.clone(), hello, now)
                .sharing(Arc::clone(&resources.record));
            let volume = Volume {
                export: export.shown(),
                // No limit for data is set here: the budget hands out the memory for it.
                inflight: Inflight::new(Limits::VOLUME),
                budget: Budget::default(),
                area: area_for(nbd.max_connections).context("memory for the data of clients")?,
                lost: false,
                metrics,
                now,
            };
            let setup = Setup {
                config: export,
                nbd,
                resources,
                link,
                volume,
                stop: must_stop,
                serving: tell,
            };
            EventLoop::new(setup)?.run()
        })?;
        Ok(Self { stop, thread: Some(thread), serving })
    }

    /// Waits until the gateway has accepted the volume and clients may connect. Returns where they
    /// connect (NBD URIs, or the path of a vhost-user socket), or `None` if it was stopped before.
    ///
    /// # Errors
    /// If the gateway refuses the volume, or nebd cannot listen for clients.
    pub fn wait_ready(&mut self) -> anyhow::Result<Option<Vec<String>>> {
        match self.serving.recv() {
            Ok(serving) => Ok(Some(serving.uris)),
            Err(_) => self.join().map(|()| None),
        }
    }

    /// A handle that stops it from another thread.
    ///
    /// # Errors
    /// If there is no descriptor left.
    pub fn stopper(&self) -> anyhow::Result<Stopper> {
        self.stop.descriptor().map(Stopper)
    }

    /// Waits until it has ended.
    ///
    /// # Errors
    /// Why it ended, unless it was stopped.
    pub fn join(&mut self) -> anyhow::Result<()> {
        match self.thread.take().map(JoinHandle::join) {
            Some(Ok(result)) => result,
            Some(Err(_)) => Err(anyhow!("its thread panicked")),
            None => Ok(()),
        }
    }

    /// Stops it and waits until it has ended.
    ///
    /// # Errors
    /// Those of [`join`](Self::join).
    pub fn shutdown(mut self) -> anyhow::Result<()> {
        self.stop.stop();
        self.join()
    }
}

impl Drop for Nebd {
    fn drop(&mut self) {
        if self.thread.is_some() {
            self.stop.stop();
            if let Err(error) = self.join() {
                tracing::error!(%error, "nebd ended with an error");
            }
        }
    }
}
