//! If RDMA is on, connects over it to one chunkserver of each other host, as a gateway would.

use super::findings::{Finding, Findings};
use futures_util::{StreamExt, stream};
use spline_admin::MdsClient;
use spline_admin::cluster::Chunkserver;
use spline_admin::states::ServerState;
use spline_carrier::choice::{self, Allowed};
use spline_trust::Role;
use spline_wire::Greeting;
use spline_wire::carriers::{CarrierError, Choice, Replacement};
use spline_wire::relay::Server;
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::Duration;

const PROBES_AT_ONCE: usize = 16;
const CONNECT_LIMIT: Duration = Duration::from_secs(5);

/// `chunkservers` are those of the cluster's status.
pub(super) async fn check(
    client: &MdsClient,
    chunkservers: &[Chunkserver],
    findings: &mut Findings,
) {
    let own = spline_trust::socket_owner::addresses();
    let up = chunkservers.iter().filter(|it| it.state == ServerState::Up);
    let others = up.filter_map(|it| Some((it, it.address.parse::<SocketAddr>().ok()?)));
    let others = others.filter(|(_, at)| !at.ip().is_loopback() && !own.contains(&at.ip()));
    let hosts = BTreeMap::from_iter(others.map(|(server, at)| (at.ip(), (server, at))));
    if hosts.is_empty() {
        return;
    }

    match client.settings(BTreeMap::new()).await {
        Ok(settings) if settings.get("rdma").is_some_and(|it| it == "auto") => {}
        Ok(_) => return,
        Err(error) => return findings.add("rdma", Err(error.into())),
    }
    choice::allow(Allowed { rdma: true, ..Allowed::default() });
    let probes = stream::iter(hosts.into_values()).map(|(server, at)| probe(server, at));
    let found: Vec<_> = probes.buffered(PROBES_AT_ONCE).collect().await;
    found.into_iter().for_each(|found| findings.add("rdma", found));
}

async fn probe(
    Chunkserver { id, host, .. }: &Chunkserver,
    addr: SocketAddr,
) -> anyhow::Result<Finding> {
    let mut greeting = Greeting::default();
    greeting.to.id = *id;
    let first = spline_wire::connect(addr, Role::Chunkserver, &greeting, CONNECT_LIMIT).await;
    let first = first.map_err(|error| anyhow::anyhow!("{host} is not probed: {error}"))?;

    let server = Server { addr, greeting };
    let Some(replacement) = Replacement::of(&first, &server, Choice::OfServer) else {
        return Ok(Finding::warning(format!("{host} has a build without RDMA"), "upgrade it"));
    };
    match replacement.attempt().await {
        Ok(_) => Ok(Finding::ok(format!("large packets pass to {host} and back"))),
        Err(CarrierError::Failed(reason)) => Ok(Finding::warning(
            format!("TCP takes the place of RDMA to {host}: {reason}"),
            "see /usr/share/doc/spline/operations/rdma.md",
        )),
        Err(error) => anyhow::bail!("{host} is not probed: {error}"),
    }
}
