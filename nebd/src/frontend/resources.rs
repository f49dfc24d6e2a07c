//! What an export must have before nebd gives up its privileges: its sockets, its status files, and
//! an io_uring for each thread, in case the gateway lends the volume's file.
//!
//! Taken by `main` before [`crate::sandbox::confinement`]. The threads that serve the export open
//! the sockets and write the status files once the gateway has accepted the volume. Must not know:
//! the protocols, the gateway.

use crate::backend::lent_file::uring::Ring;
use crate::backend::session_record::SessionRecord;
use crate::backend::status_file::StatusFile;
use crate::config::ExportSettings;
use crate::frontend::kernel_nbd::attachment::Attachment;
use crate::frontend::listener::Listener;
use spline_export::status::Kind;
use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;

/// Sockets and status files of one export, bound and locked but not open yet.
#[derive(Debug)]
pub struct Resources {
    /// For NBD clients, if the export has any.
    pub nbd: Option<NbdResources>,
    /// For a vhost-user front-end.
    pub vhost: Option<VhostResources>,
}

/// Where NBD clients connect.
#[derive(Debug)]
pub struct NbdResources {
    /// At least one, unless the kernel is the client.
    pub listeners: Vec<Listener>,
    /// For a volume that is a block device of this host.
    pub attachment: Option<Attachment>,
    /// What the next nebd continues.
    pub record: Arc<SessionRecord>,
    /// Empty until it is published.
    pub status: StatusFile,
    /// `None` where io_uring is not available.
    pub ring: Option<Ring>,
}

/// Where a vhost-user front-end connects.
#[derive(Debug)]
pub struct VhostResources {
    /// A unix socket.
    pub listener: Listener,
    /// What the next nebd continues.
    pub record: Arc<SessionRecord>,
    /// Empty until it is published.
    pub status: StatusFile,
    /// One for each thread, or none where io_uring is not available.
    pub rings: Vec<Ring>,
}

impl Resources {
    /// Takes them.
    ///
    /// # Errors
    /// If another process has one of them, or it cannot be made.
    pub fn take(export: &ExportSettings) -> anyhow::Result<Self> {
        let volume = export.volume.as_str();
        let status = |kind| StatusFile::claim(&export.runtime_dir, kind, volume);
        // Status files come first: if another nebd serves the same volume, its sockets must not be
        // touched.
        let nbd_status = export.nbd.as_ref().map(|nbd| status(nbd.kind())).transpose()?;
        let vhost_status = export.vhost.as_ref().map(|_| status(Kind::Vhost)).transpose()?;

        let nbd = match (&export.nbd, nbd_status) {
            (Some(nbd), Some(status)) => {
                let unix = nbd.listen_unix.as_deref().map(Listener::unix);
                let tcp = nbd.listen_tcp.map(Listener::tcp);
                let listeners = unix.into_iter().chain(tcp).collect::<anyhow::Result<_>>()?;
                // Its standard input leads to the device's supervisor.
                let attachment = match nbd.device {
                    Some(device) => {
                        Some(Attachment::new(device, rustix::stdio::stdin().try_clone_to_owned()?))
                    }
                    None => None,
                };
                let record = Arc::new(SessionRecord::open(status.location(), export)?);
                Some(NbdResources { listeners, attachment, record, status, ring: rings(1).pop() })
            }
            _ => None,
        };

        let vhost = match (&export.vhost, vhost_status) {
            (Some(vhost), Some(status)) => {
                let listener = Listener::unix(&vhost.socket)?;
                let rings = rings(vhost.threads.into());
                let record = Arc::new(SessionRecord::open(status.location(), export)?);
                Some(VhostResources { listener, record, status, rings })
            }
            _ => None,
        };
        Ok(Self { nbd, vhost })
    }

    /// Records where this process serves its metrics, for the status files.
    pub fn tell_metrics(&mut self, address: SocketAddr) {
        let nbd = self.nbd.iter_mut().map(|nbd| &mut nbd.status);
        let vhost = self.vhost.iter_mut().map(|vhost| &mut vhost.status);
        nbd.chain(vhost).for_each(|status| status.metrics = Some(address));
    }

    /// The files that this process removes at its end.
    pub fn files(&self) -> impl Iterator<Item = &Path> {
        let nbd = self.nbd.iter().flat_map(|nbd| {
            nbd.listeners.iter().filter_map(Listener::path).chain([nbd.status.location()])
        });
        let vhost = self
            .vhost
            .iter()
            .flat_map(|vhost| vhost.listener.path().into_iter().chain([vhost.status.location()]));
        let records = self.nbd.iter().map(|nbd| &nbd.record);
        let records = records.chain(self.vhost.iter().map(|vhost| &vhost.record));
        nbd.chain(vhost).chain(records.map(|record| record.location()))
    }
}

/// As many rings as asked for. None if the kernel does not have io_uring or forbids it.
fn rings(count: usize) -> Vec<Ring> {
    let rings: std::io::Result<Vec<Ring>> = (0..count).map(|_| Ring::prepare()).collect();
    rings.unwrap_or_else(|error| {
        tracing::info!(%error, "io_uring is not available, threads serve lent files");
        Vec::new()
    })
}
