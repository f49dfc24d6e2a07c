//! Where a file server listens if its configuration does not say.

use anyhow::anyhow;
use spline_rpc::listen_address;
use std::net::SocketAddr;
use std::time::Duration;
use tokio::time::{sleep, timeout};

/// Longest wait for DNS and a route. After that, the service manager starts the server again.
const NETWORK_LIMIT: Duration = Duration::from_secs(20);
const LOOK_EVERY: Duration = Duration::from_millis(250);

/// As [`listen_address::usual`], but a host that has joined does not fall back to loopback while
/// its network is missing: the mounts of other hosts could never reach it there.
pub(crate) async fn usual_address(
    mds: &[String],
    advertise: Option<SocketAddr>,
    port: u16,
) -> anyhow::Result<SocketAddr> {
    let needs_route = advertise.is_none() && spline_trust::current().credentials().is_some();
    let search = async {
        let mut has_warned = false;
        loop {
            let address = listen_address::usual(mds, advertise, port).await;
            if !needs_route || !address.ip().is_loopback() || are_on_loopback(mds).await {
                return address;
            }

            if !std::mem::replace(&mut has_warned, true) {
                tracing::warn!(?mds, "waiting for DNS and a route to a metadata server");
            }
            sleep(LOOK_EVERY).await;
        }
    };

    timeout(NETWORK_LIMIT, search).await.map_err(|_| {
        anyhow!(
            "can not find this host's address in the cluster; check DNS and the route to the \
             metadata servers, or set listen: mds={}",
            mds.join(",")
        )
    })
}

async fn are_on_loopback(servers: &[String]) -> bool {
    let is_local =
        |it: SocketAddr| it.ip().to_canonical().is_loopback() || it.ip().is_unspecified();
    for server in servers {
        if !tokio::net::lookup_host(server).await.is_ok_and(|mut found| found.all(is_local)) {
            return false;
        }
    }
    true
}
