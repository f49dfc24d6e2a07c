//! Calls another site: for heartbeats, which carry the trust policies, and for each mirror.

use super::connection::{Connection, out_of_turn};
use super::sender::{self, Sender};
use super::site::Site;
use super::{BEAT, Services};
use anyhow::{Context, Result, anyhow};
use spline_rpc::mds as pb;
use spline_rpc::mds::meet_reply::Step;
use spline_rpc::mds::site_message::Kind;
use std::convert::Infallible;
use std::io::ErrorKind;
use std::sync::Arc;
use std::time::Duration;
use tokio::net::TcpStream;
use tokio::time::{sleep, timeout};

/// Longest time to reach one address, with the handshake.
const CONNECT_LIMIT: Duration = Duration::from_secs(5);
/// Pause after a mirror's connection has failed.
const PAUSE: Duration = Duration::from_secs(2);

/// Sends heartbeats, and notes why they fail.
pub(super) async fn keep_calling(services: Arc<Services>, site: Arc<Site>) {
    loop {
        let Err(error) = send_heartbeats(&services, &site).await;
        if site.note_problem(format!("{error:#}")) {
            tracing::warn!(site = site.name, "can not reach a site, will try again: {error:#}");
        }
        sleep(BEAT).await;
    }
}

async fn send_heartbeats(services: &Arc<Services>, site: &Arc<Site>) -> Result<Infallible> {
    let mut connection = connect(services, site, 0).await?;
    if site.note_problem(String::new()) {
        tracing::info!(site = site.name, "a site is reached");
    }
    loop {
        sleep(BEAT).await;
        connection.send_hello(0).await?;
        connection.receive_hello().await?;
    }
}

/// Tries the addresses in turn.
async fn connect(services: &Arc<Services>, site: &Arc<Site>, mirror: u64) -> Result<Connection> {
    let mut errors = Vec::new();
    for address in &site.addresses {
        let connected = timeout(CONNECT_LIMIT, connect_to(services, site, address, mirror)).await;
        match connected.unwrap_or_else(|_| Err(anyhow!("no answer within {CONNECT_LIMIT:?}"))) {
            Ok(connection) => return Ok(connection),
            Err(error) => errors.push(format!("{address}: {error:#}")),
        }
    }
    Err(anyhow!(errors.join("; ")))
}

async fn connect_to(
    services: &Arc<Services>,
    site: &Arc<Site>,
    address: &str,
    mirror: u64,
) -> Result<Connection> {
    let tcp = TcpStream::connect(address).await.map_err(|error| match error.kind() {
        ErrorKind::ConnectionRefused => {
            anyhow!("{error}; a worker listens only after spline site add there")
        }
        _ => error.into(),
    })?;
    tcp.set_nodelay(true)?;
    let stream = spline_trust::current().secure_to_site(tcp, &site.pin()).await;
    let stream = stream.map_err(|error| match error.kind() {
        ErrorKind::PermissionDenied => anyhow!(
            "that is another cluster, or it has a new authority; compare the fingerprint of spline \
             site show there, and if need be run spline site set {} --fingerprint FINGERPRINT",
            site.name
        ),
        _ => anyhow!("no TLS, is that the site_listen of a worker? {error}"),
    })?;

    let mut connection = Connection::new(services, site, stream, sender::UNREAD_MAX);
    connection.send_hello(mirror).await?;
    connection.receive_hello().await.context(
        "it does not accept this cluster; compare spline site ls there with spline site show here",
    )?;
    Ok(connection)
}

/// Repeats the state exchange between the two sides of a mirror, and does what is due.
pub(super) async fn keep_exchanging_state(services: Arc<Services>, site: Arc<Site>, id: u64) {
    let mirror = pb::MirrorRef { site: site.name.clone(), id };
    let mut logged = String::new();
    loop {
        let Err(error) = exchange_state(&services, &site, &mirror).await;
        let problem = format!("{error:#}");
        if logged != problem {
            tracing::warn!(
                site = site.name,
                mirror = id,
                problem,
                "a mirror stops, will try again"
            );
            logged.clone_from(&problem);
        }

        let (mirror, problem) = (Some(mirror.clone()), Some(problem));
        _ = services.mds.meet(pb::MeetRequest { mirror, problem, ..Default::default() }).await;
        sleep(PAUSE).await;
    }
}

async fn exchange_state(
    services: &Arc<Services>,
    site: &Arc<Site>,
    mirror: &pb::MirrorRef,
) -> Result<Infallible> {
    site.pace().await;
    let mut connection = connect(services, site, mirror.id).await?;
    let about = pb::MeetRequest { mirror: Some(mirror.clone()), ..Default::default() };
    let mut news = about.clone();

    loop {
        let own = services.mds.meet(news).await?.own.unwrap_or_default();
        let Kind::Side(peer) = connection.ask(Kind::Side(own)).await? else {
            return Err(out_of_turn());
        };
        let reply =
            services.mds.meet(pb::MeetRequest { peer: Some(peer), ..about.clone() }).await?;

        // A problem stays until what has failed has succeeded.
        let is_solved = match reply.step.clone() {
            None => {
                sleep(BEAT).await;
                !reply.waits_to_cut
            }
            Some(Step::Offer(offer)) => {
                connection.send(Kind::Offer(offer)).await.map(|()| false)?
            }
            Some(Step::Cut(_)) => {
                services.mds.change(pb::mirror_work::Cut, mirror.clone()).await.map(|_| false)?
            }
            Some(Step::Round(round)) => {
                let sender = Sender::new(services, site, mirror, &mut connection, reply);
                sender.send_round(round).await.map(|()| true)?
            }
            Some(Step::Verify(_)) => {
                let sender = Sender::new(services, site, mirror, &mut connection, reply);
                sender.verify().await.map(|()| true)?
            }
        };
        let (problem, unsent_bytes) = (is_solved.then(String::new), is_solved.then_some(0));
        news = pb::MeetRequest { problem, unsent_bytes, ..about.clone() };
    }
}
