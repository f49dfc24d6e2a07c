//! A gateway without sockets or threads: the sessions of cluster volumes, the mover and the
//! heartbeat that brings its orders. Its exports are within the caller's process.
//!
//! Used by the simulation, so it reaches the kernel only through the C library.

use super::new_links;
use crate::config::Config;
use crate::engine::buffer::BufferPool;
use crate::engine::cluster::Cluster;
use crate::engine::{EngineAnswer, OpenError, OpenOptions, Opener};
use crate::link::event_loops::EventLoops;
use crate::mover::Mover;
use crate::service::heartbeat::Heartbeat;
use crate::session::registry::Registry;
use crate::session::{Caller, Membership, Session};
use bytes::Bytes;
use futures_util::FutureExt;
use spline_keys::KeyDir;
use spline_types::{BlockRequest, Fault, VolumeName};
use std::sync::Arc;
use tokio_util::sync::CancellationToken;

/// A gateway that makes the moves which the metadata server orders.
pub struct InProcessGateway {
    registry: Arc<Registry>,
    leaving: CancellationToken,
}

/// Stands for a nebd and its link, with one request at a time. It stays in a session that is over
/// until its next request.
pub struct InProcessExport {
    registry: Arc<Registry>,
    name: VolumeName,
    /// How it joins the next session.
    options: OpenOptions,
    membership: Option<Membership>,
}

impl InProcessGateway {
    /// Starts the gateway with this id on the caller's runtime.
    pub fn start(config: &Config, id: &str) -> Self {
        let metrics = &mut prometheus_client::registry::Registry::default();
        let cluster = Cluster::new(config, id, metrics);
        let client = cluster.cluster_client().expect("the cluster engine has one");
        let (leaving, loops) = (CancellationToken::new(), EventLoops::default());
        let engines = Box::new(cluster);
        let links = new_links(config, engines, BufferPool::new(), loops, metrics, leaving.clone());
        let registry = Arc::clone(&links.registry);

        let heartbeat = Heartbeat {
            gateway: id.to_owned(),
            link_socket: config.link_socket.display().to_string(),
            key_dir: KeyDir::new(config.key_dir.clone()),
            client,
            registry: Arc::clone(&registry),
            mover: Arc::new(Mover::new(links)),
        };
        tokio::spawn(leaving.clone().run_until_cancelled_owned(heartbeat.run()).boxed());
        Self { registry, leaving }
    }

    /// Exports a volume. Its first request opens the session.
    pub fn export(&self, name: VolumeName) -> InProcessExport {
        let registry = Arc::clone(&self.registry);
        InProcessExport { registry, name, options: OpenOptions::default(), membership: None }
    }

    /// Ends the moves, and gives all volumes back. The exports must have been dropped.
    pub async fn stop(self) {
        self.leaving.cancel();
        self.registry.close_all().await;
    }
}

impl InProcessExport {
    /// Executes a request that fits the volume. One that is withdrawn, as at the switch of a move,
    /// is sent again in the next session.
    ///
    /// # Errors
    /// The outer one if the volume can not be opened. The request may then be repeated.
    pub async fn execute(
        &mut self,
        request: BlockRequest,
        payload: Bytes,
    ) -> Result<Result<EngineAnswer, Fault>, OpenError> {
        loop {
            let session = self.session().await?;
            let admitted = session.admission.acquire(request.range.length() as u32);
            let Some(_permit) = session.lifecycle.unless_leaving(admitted).await else { continue };

            match session.execute(request, payload.clone()).await {
                Err(Fault::Fenced) if session.withdraws() => self.leave(),
                answer => return Ok(answer),
            }
        }
    }

    /// The present session. If that is over, it is resumed in the next one.
    async fn session(&mut self) -> Result<Arc<Session>, OpenError> {
        if let Some(joined) = self.membership.as_ref().filter(|it| !it.session.is_over()) {
            return Ok(Arc::clone(&joined.session));
        }
        self.leave();

        let joining = self.registry.join(&self.name, self.options.clone(), Caller::in_process());
        let mut joined = joining.await?;
        joined.refuse_orders();
        let session = Arc::clone(&joined.session);
        (self.options, self.membership) = (session.anew(), Some(joined));
        Ok(session)
    }

    fn leave(&mut self) {
        let Some(joined) = self.membership.take() else { return };
        let session = Arc::clone(&joined.session);
        drop(joined);
        self.registry.link_left(session, None);
    }
}
