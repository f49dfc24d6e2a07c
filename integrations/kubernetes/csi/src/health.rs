//! Whether a cluster can spare one of its nodes.

use anyhow::ensure;
use spline_admin::MdsClient;
use spline_admin::states::{CopysetState, MemberRole, ServerState};

/// A metadata server that has answered within this time is up.
const HEARD_MS_MAX: u64 = 2000;

/// Checks all copysets, all metadata servers that vote, of which there must be `servers_min`, and
/// the chunkservers at these addresses.
///
/// # Errors
/// What is missing.
pub async fn ensure_healthy(
    mds: &MdsClient,
    servers_min: usize,
    chunkservers: &[String],
) -> anyhow::Result<()> {
    let members = mds.members().await?.members;
    let followers = || members.iter().filter(|member| member.role == MemberRole::Follower);
    let heard = followers().filter(|it| it.heard_ms.is_some_and(|ms| ms < HEARD_MS_MAX));
    let (up, wanted) = (1 + heard.count(), servers_min.max(1 + followers().count()));
    ensure!(up >= wanted, "metadata servers are missing: up={up} wanted={wanted}");

    let status = mds.status().await?;
    for address in chunkservers {
        let is_up = status
            .chunkservers
            .iter()
            .any(|it| it.address == *address && it.state == ServerState::Up);
        ensure!(is_up, "a chunkserver of this node is not up: address={address}");
    }

    let healthy =
        status.copysets.iter().filter(|copyset| copyset.state == CopysetState::Healthy).count();
    let all = status.copysets.len();
    ensure!(all > 0 && healthy == all, "copysets are not healthy: healthy={healthy} all={all}");
    Ok(())
}
