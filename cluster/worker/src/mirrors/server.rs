//! Answers the calls of other sites. A connection reaches only the mirrors of the site whose
//! certificate it has shown.

use super::Services;
use super::connection::{Connection, out_of_turn};
use super::receiver::{PointReader, Receiver};
use super::site::Site;
use crate::metrics;
use anyhow::{Context, Result};
use futures_util::FutureExt;
use spline_rpc::mds as pb;
use spline_rpc::mds::site_message::Kind;
use spline_trust::{ACCEPT_PAUSE, SiteStream};
use std::collections::HashMap;
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

/// Most connections at once: twice the mirrors of a cluster, and the handshakes.
const CONNECTIONS_MAX: usize = 1024;
/// Most handshakes at once with one address, so that a stranger does not take all connections.
const HANDSHAKES_MAX: usize = 16;
/// Longest time for one message. Without it, a cluster that hangs would look like a slow line.
const ANSWER_LIMIT: Duration = Duration::from_secs(60);
const HANDSHAKE_LIMIT: Duration = Duration::from_secs(5);
/// The `role` in the [`pb::MirrorSide`] of a standby.
const STANDBY_ROLE: &str = "standby";

/// Serves until it is dropped. [`spline_trust::Acceptor`] does not fit: it knows no other sites.
pub(super) async fn run(services: Arc<Services>, listener: TcpListener) {
    let (mut connections, mut handshakes) = (JoinSet::new(), HashMap::<_, Arc<Semaphore>>::new());
    loop {
        let accepted = tokio::select! {
            Some(_) = connections.join_next() => continue,
            accepted = listener.accept(), if connections.len() < CONNECTIONS_MAX => accepted,
        };
        let (tcp, from) = match accepted {
            Ok(accepted) => accepted,
            Err(error) => {
                tracing::warn!(%error, "could not accept a connection");
                sleep(ACCEPT_PAUSE).await;
                continue;
            }
        };

        handshakes.retain(|_, permits| Arc::strong_count(permits) > 1);
        let permits =
            handshakes.entry(from.ip()).or_insert_with(|| Semaphore::new(HANDSHAKES_MAX).into());
        match Arc::clone(permits).try_acquire_owned() {
            Ok(permit) => _ = connections.spawn(serve(Arc::clone(&services), tcp, permit).boxed()),
            Err(_) => _ = services.shared.metrics.site_refusals.inc(),
        }
    }
}

async fn serve(services: Arc<Services>, tcp: TcpStream, handshake: OwnedSemaphorePermit) {
    let peer = tcp.peer_addr().ok();
    let (site, stream) = match timeout(HANDSHAKE_LIMIT, identify(&services, tcp)).await {
        Ok(Ok(known)) => known,
        refused => {
            // The port may face the internet, so strangers are only counted.
            services.shared.metrics.site_refusals.inc();
            let error = refused.ok().and_then(Result::err).map(|error| error.to_string());
            return tracing::debug!(?peer, error, "a caller is no site");
        }
    };
    drop(handshake);

    let mut connection = Connection::new(&services, &site, stream, 1);
    let mut end = connection.end();
    let mut server = Server {
        services: &services,
        site: &site,
        mirror: pb::MirrorRef { site: site.name.clone(), id: 0 },
        point: PointReader::default(),
        receiver: None,
    };
    let error = tokio::select! {
        Err(error) = server.answer(&mut connection) => error,
        error = end.wait() => error,
    };

    tracing::debug!(site = site.name, "a connection ends: {error:#}");
    if let Some(receiver) = server.receiver {
        metrics::count(&services.shared.metrics.mirror_rounds, "receive", "failed");
        drop(receiver);
    }
    tokio::join!(connection.refuse(&error), server.point.close());
}

async fn identify(services: &Services, tcp: TcpStream) -> Result<(Arc<Site>, SiteStream)> {
    tcp.set_nodelay(true)?;
    let sites = services.sites.all();
    let pins = Vec::from_iter(sites.iter().map(|site| site.pin()));
    let stream = spline_trust::current().secure_from_site(tcp, &pins).await?;
    let site = sites.into_iter().find(|site| site.accepts(&stream.peer).is_ok());
    Ok((site.context("it is no worker, or was revoked")?, stream))
}

/// The server's end of one connection.
struct Server<'a> {
    services: &'a Services,
    site: &'a Site,
    mirror: pb::MirrorRef,
    point: PointReader,
    receiver: Option<Receiver<'a>>,
}

impl Server<'_> {
    async fn answer(&mut self, connection: &mut Connection) -> Result<Infallible> {
        while self.mirror.id == 0 {
            self.mirror.id = connection.receive_hello().await?;
            connection.send_hello(self.mirror.id).await?;
        }

        loop {
            let message = connection.receive().await?;
            let answered = timeout(ANSWER_LIMIT, self.answer_one(connection, message)).await;
            answered
                .ok()
                .context("the standby's cluster does not answer, see spline status there")??;
        }
    }

    async fn answer_one(&mut self, connection: &mut Connection, message: Kind) -> Result<()> {
        match message {
            Kind::Side(side) if self.receiver.is_none() => {
                let pb::MeetReply { own, volumes, .. } = self.exchange_state(Some(side)).await?;
                let own = own.unwrap_or_default();
                // Only a standby tells what it has.
                self.point
                    .turn_to(if own.role == STANDBY_ROLE { volumes } else { Vec::new() })
                    .await;
                connection.send(Kind::Side(own)).await?;
            }
            Kind::Offer(offer) => {
                let offered =
                    pb::AcceptRequest { mirror: Some(self.mirror.clone()), offer: Some(offer) };
                self.services.mds.ensure(pb::mirror_work::Accept, offered).await?;
            }
            Kind::Begin(round) if self.receiver.is_none() => {
                let begun = Receiver::begin(self.services, self.site, &self.mirror, round);
                let (receiver, position) = begun.await?;
                self.point.turn_to(receiver.volumes().to_vec()).await;
                self.receiver = Some(receiver);
                connection.send(Kind::Resume(position)).await?;
            }
            Kind::ListFilled(volume) => {
                for part in self.point.filled(self.services, volume).await? {
                    connection.send(Kind::Filled(part)).await?;
                }
                connection.send(Kind::Filled(Vec::new())).await?;
            }
            Kind::Hash(asked) => {
                let hashes = self.point.hashes(self.services, asked).await?;
                connection.send(Kind::Hashes(hashes)).await?;
            }
            Kind::Blocks(blocks) => {
                self.receiver.as_mut().ok_or_else(out_of_turn)?.write(blocks).await?;
            }
            Kind::Mark(pb::MirrorMark { side, position }) => {
                self.exchange_state(side).await?;
                if let Some((receiver, position)) = self.receiver.as_mut().zip(position) {
                    receiver.mark(position).await?;
                }
            }
            Kind::Commit(done) => {
                self.receiver.as_mut().ok_or_else(out_of_turn)?.commit().await?;
                self.receiver = None;
                metrics::count(&self.services.shared.metrics.mirror_rounds, "receive", "done");
                connection.send(Kind::Commit(done)).await?;
            }
            _ => return Err(out_of_turn()),
        }
        Ok(())
    }

    async fn exchange_state(&self, peer: Option<pb::MirrorSide>) -> Result<pb::MeetReply> {
        let mirror = Some(self.mirror.clone());
        self.services.mds.meet(pb::MeetRequest { mirror, peer, ..Default::default() }).await
    }
}
