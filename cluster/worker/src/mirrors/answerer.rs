//! Answers the calls of other sites. A connection reaches only the mirrors of the site whose
//! certificate it has shown.

use super::Services;
use super::link::{Link, out_of_turn};
use super::receiver::{PointReader, Receiver};
use super::site::Site;
use anyhow::{Context, Result};
use spline_rpc::mds as pb;
use spline_rpc::mds::site_message::Kind;
use spline_trust::SiteStream;
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

/// Most connections at once: twice the mirrors of a cluster, and the handshakes.
const CONNECTIONS_MAX: usize = 1024;
/// Most of them whose caller has not proved itself. Strangers can not take the others' place.
const HANDSHAKES_MAX: usize = 256;
const HANDSHAKE_LIMIT: Duration = Duration::from_secs(5);
/// Pause after a failed accept, most likely because no file descriptor is left.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);

/// Serves until it is dropped.
pub(super) async fn run(services: Arc<Services>, listener: TcpListener) {
    let (mut connections, handshakes) = (JoinSet::new(), Arc::new(Semaphore::new(HANDSHAKES_MAX)));
    loop {
        let accepted = tokio::select! {
            Some(_) = connections.join_next() => continue,
            accepted = listener.accept(), if connections.len() < CONNECTIONS_MAX => accepted,
        };
        match (accepted, Arc::clone(&handshakes).try_acquire_owned()) {
            (Ok((tcp, _)), Ok(permit)) => {
                _ = connections.spawn(serve(Arc::clone(&services), tcp, permit))
            }
            (Ok(_), Err(_)) => _ = services.shared.metrics.site_refusals.inc(),
            (Err(error), _) => {
                tracing::warn!(%error, "could not accept a connection");
                sleep(ACCEPT_PAUSE).await;
            }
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

    let mut link = Link::new(&services, &site, stream, 1);
    let mut end = link.end();
    let mut answerer = Answerer {
        services: &services,
        site: &site,
        mirror: pb::MirrorRef { site: site.name.clone(), id: 0 },
        point: PointReader::default(),
        receiver: None,
    };
    let error = tokio::select! {
        Err(error) = answerer.answer(&mut link) => error,
        error = end.wait() => error,
    };

    tracing::debug!(site = site.name, "a connection ends: {error:#}");
    if let Some(receiver) = answerer.receiver {
        services.shared.metrics.mirror_rounds.count("receive", "failed");
        drop(receiver);
    }
    tokio::join!(link.refuse(&error), answerer.point.close());
}

async fn identify(services: &Services, tcp: TcpStream) -> Result<(Arc<Site>, SiteStream)> {
    tcp.set_nodelay(true)?;
    let sites = services.sites.all();
    let pins = Vec::from_iter(sites.iter().map(|site| site.pin()));
    let stream = spline_trust::current().secure_from_site(tcp, &pins).await?;
    let site = sites.into_iter().find(|site| site.accepts(&stream.peer).is_ok());
    Ok((site.context("it is no worker, or was revoked")?, stream))
}

/// One connection.
struct Answerer<'a> {
    services: &'a Services,
    site: &'a Site,
    mirror: pb::MirrorRef,
    point: PointReader,
    receiver: Option<Receiver<'a>>,
}

impl Answerer<'_> {
    async fn answer(&mut self, link: &mut Link) -> Result<Infallible> {
        while self.mirror.id == 0 {
            self.mirror.id = link.receive_hello().await?;
            link.send_hello(self.mirror.id).await?;
        }

        loop {
            match link.receive().await? {
                Kind::Side(side) if self.receiver.is_none() => {
                    let pb::MeetReply { own, volumes, .. } = self.meet(Some(side)).await?;
                    let own = own.unwrap_or_default();
                    // Only a standby tells what it has.
                    self.point
                        .turn_to(if own.role == "standby" { volumes } else { Vec::new() })
                        .await;
                    link.send(Kind::Side(own)).await?;
                }
                Kind::Offer(offer) => {
                    let (mirror, offer) = (Some(self.mirror.clone()), Some(offer));
                    self.services.mds.accept(pb::AcceptRequest { mirror, offer }).await?;
                }
                Kind::Begin(round) if self.receiver.is_none() => {
                    let begun = Receiver::begin(self.services, self.site, &self.mirror, round);
                    let (receiver, position) = begun.await?;
                    self.point.turn_to(receiver.volumes().to_vec()).await;
                    self.receiver = Some(receiver);
                    link.send(Kind::Resume(position)).await?;
                }
                Kind::ListFilled(volume) => {
                    for part in self.point.filled(self.services, volume).await? {
                        link.send(Kind::Filled(part)).await?;
                    }
                    link.send(Kind::Filled(Vec::new())).await?;
                }
                Kind::Hash(asked) => {
                    link.send(Kind::Hashes(self.point.hashes(self.services, asked).await?)).await?;
                }
                Kind::Blocks(blocks) => {
                    self.receiver.as_mut().ok_or_else(out_of_turn)?.write(blocks).await?;
                }
                Kind::Mark(pb::MirrorMark { side, position }) => {
                    self.meet(side).await?;
                    if let Some((receiver, position)) = self.receiver.as_mut().zip(position) {
                        receiver.mark(position).await?;
                    }
                }
                Kind::Commit(done) => {
                    self.receiver.as_mut().ok_or_else(out_of_turn)?.commit().await?;
                    self.receiver = None;
                    self.services.shared.metrics.mirror_rounds.count("receive", "done");
                    link.send(Kind::Commit(done)).await?;
                }
                _ => return Err(out_of_turn()),
            }
        }
    }

    async fn meet(&self, peer: Option<pb::MirrorSide>) -> Result<pb::MeetReply> {
        let mirror = Some(self.mirror.clone());
        self.services.mds.meet(pb::MeetRequest { mirror, peer, ..Default::default() }).await
    }
}
