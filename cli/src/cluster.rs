//! `spline cluster …`
//!
//! Called by `main`. Must not know generated types or how a table is drawn.

pub mod scrub;
pub mod settings;

use crate::args;
use crate::mds::{ClusterStatus, Copyset, MdsClient};
use crate::output::{Output, ago, table};
use anyhow::ensure;
use spline_types::ByteSize;
use std::time::{Duration, Instant};

/// Time between two calls while waiting for the cluster.
const ASK_EVERY: Duration = Duration::from_millis(200);

/// Exit status of `cluster status` if the cluster answers, but guests can not write or this is not known.
pub const NOT_SERVING: u8 = 3;

/// The status was printed, and does not say that guests can write.
#[derive(Debug, thiserror::Error)]
#[error("guests' writes wait or are refused, or can not be judged yet")]
pub struct NotServing;

/// Carries out one command on the cluster.
///
/// # Errors
/// The metadata server's error, or that it does not answer. [`NotServing`] if the status was printed and nothing needs to be added.
pub async fn run(command: args::Cluster, mds: &[String], output: Output) -> anyhow::Result<()> {
    let (wait, copysets) = match command {
        args::Cluster::Status { wait, copysets } => (wait, copysets),
        args::Cluster::Rm { id, lost: _ } => return lose(id, mds, output).await,
        args::Cluster::Scrub(wanted) => return scrub::run(&wanted, mds, output).await,
        args::Cluster::Set { settings } => return settings::run(&settings, mds, output).await,
        args::Cluster::Upgrade { force } => return upgrade(force, mds, output).await,
    };
    let status = match wait {
        None => MdsClient::connect_at_home(mds, output).await?.status().await?,
        Some(seconds) => healthy(mds, Duration::from_secs(seconds.into()), output).await?,
    };
    output.print(&status, |status| human(status, copysets))?;
    ensure!(serves(&status), NotServing);
    Ok(())
}

async fn lose(id: u32, mds: &[String], output: Output) -> anyhow::Result<()> {
    let copysets = MdsClient::connect_at_home(mds, output).await?.lose_chunkserver(id).await?;
    let answer = serde_json::json!({ "lost": id, "copysets": copysets });
    output.print(&answer, |_| {
        format!("chunkserver {id} is given up; copysets that lack a replica now: {copysets}\n")
    })
}

async fn upgrade(force: bool, mds: &[String], output: Output) -> anyhow::Result<()> {
    let (from, level) = MdsClient::connect_at_home(mds, output).await?.upgrade_cluster(force).await?;
    output.print(&serde_json::json!({ "from": from, "level": level }), |_| match from == level {
        true => format!("the cluster has level {level} already, the newest that its metadata server knows\n"),
        false => format!(
            "the cluster has gone on from level {from} to {level}; older builds are refused from now on\n"
        ),
    })
}

/// Whether guests can write. An older metadata server does not report this, and is assumed to serve them.
fn serves(status: &ClusterStatus) -> bool {
    matches!(status.writes.as_str(), "" | "go_on")
}

/// Waits until every copyset is healthy.
async fn healthy(mds: &[String], limit: Duration, output: Output) -> anyhow::Result<ClusterStatus> {
    let deadline = Instant::now() + limit;
    loop {
        let asked = async { MdsClient::connect_at_home(mds, output).await?.status().await };
        let missing = match asked.await {
            Ok(status) => match missing(&status) {
                None => return Ok(status),
                Some(missing) => missing,
            },
            Err(error) => format!("{error:#}"),
        };
        ensure!(Instant::now() < deadline, "cluster is not healthy: waited={}s {missing}", limit.as_secs());
        tokio::time::sleep(ASK_EVERY).await;
    }
}

/// What the cluster lacks to be healthy, if anything.
fn missing(status: &ClusterStatus) -> Option<String> {
    let up = status.chunkservers.iter().filter(|server| server.state == "up").count();
    let (total, healthy) = (status.copysets.len(), count_healthy(status));
    // Copysets are created once enough chunkservers have registered.
    let lacks = total == 0 || healthy < total;
    lacks.then(|| {
        let why: String = status.warnings.iter().map(|warning| format!("; {}", warning.text)).collect();
        format!("chunkservers_up={up} copysets={total} healthy={healthy}{why}")
    })
}

fn count_healthy(status: &ClusterStatus) -> usize {
    status.copysets.iter().filter(|copyset| copyset.state == "healthy").count()
}

/// The cluster's level, and the newest one if the cluster is behind. Empty for a metadata server without levels.
fn level(status: &ClusterStatus) -> String {
    match (status.level, status.newest_level) {
        (_, 0) => String::new(),
        (level, newest) if level < newest => format!(", level {level} of {newest}"),
        (level, _) => format!(", level {level}"),
    }
}

/// The end of the first line: how guests are affected.
fn felt(status: &ClusterStatus) -> &'static str {
    match status.writes.as_str() {
        "" => "",
        "go_on" => "; guests' writes go on",
        "refused" => "; guests' writes are refused where they need new space",
        "wait" => "; guests' writes wait",
        _ => "; whether guests' writes go on is not known yet",
    }
}

fn human(status: &ClusterStatus, all_copysets: bool) -> String {
    let healthy = count_healthy(status);
    let mut text = format!(
        "cluster {}: {} volumes, {healthy} of {} copysets healthy, version {}{}{}\n",
        status.cluster_id,
        status.volumes,
        status.copysets.len(),
        status.version,
        level(status),
        felt(status)
    );
    for warning in &status.warnings {
        text += &format!("! {}\n", warning.text);
    }
    text.push('\n');
    text += &table(
        &["id", "state", "zone", "address", "used", "capacity", "copysets", "leads", "heard"],
        &[0, 4, 5, 6, 7, 8],
        status.chunkservers.iter().map(|server| {
            vec![
                server.id.to_string(),
                if server.full { format!("{}, full", server.state) } else { server.state.clone() },
                server.zone.clone(),
                server.address.clone(),
                ByteSize(server.used_bytes).to_string(),
                ByteSize(server.capacity_bytes).to_string(),
                server.copysets.to_string(),
                server.leaders.to_string(),
                ago(server.last_heartbeat_ms),
            ]
        }),
    );
    let shown: Vec<&Copyset> =
        status.copysets.iter().filter(|copyset| all_copysets || copyset.state != "healthy").collect();
    if !shown.is_empty() {
        text.push('\n');
        text += &copysets(&shown);
    }
    text
}

fn copysets(shown: &[&Copyset]) -> String {
    table(
        &["copyset", "state", "leader", "members", "term", "reason"],
        &[0, 2, 4],
        shown.iter().map(|copyset| {
            let members: Vec<String> = copyset.members.iter().map(ToString::to_string).collect();
            vec![
                copyset.id.to_string(),
                copyset.state.clone(),
                copyset.leader.map_or_else(|| "-".into(), |leader| leader.to_string()),
                members.join(","),
                copyset.term.to_string(),
                copyset.reason.clone().unwrap_or_default(),
            ]
        }),
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::mds::Warning;

    fn status() -> ClusterStatus {
        let copyset = |id, state: &str| Copyset {
            id,
            members: vec![1, 2, 3],
            leader: None,
            term: 1,
            state: state.into(),
            reason: (state != "healthy").then(|| "chunkserver 3 is down".into()),
        };
        ClusterStatus {
            cluster_id: "c".into(),
            version: "0.1.0".into(),
            volumes: 1,
            chunkservers: Vec::new(),
            copysets: vec![copyset(1, "healthy"), copyset(2, "degraded")],
            writes: "go_on".into(),
            warnings: Vec::new(),
            level: 0,
            newest_level: 0,
        }
    }

    #[test]
    fn what_is_missing_is_told() {
        let mut status = status();
        assert_eq!(missing(&status).as_deref(), Some("chunkservers_up=0 copysets=2 healthy=1"));
        status.copysets.pop();
        assert_eq!(missing(&status), None);
        status.copysets.clear();
        assert!(missing(&status).is_some(), "a cluster without copysets can hold nothing");
    }

    #[test]
    fn the_first_line_says_what_guests_feel_and_the_next_ones_why() {
        let mut status = status();
        let first = "cluster c: 1 volumes, 1 of 2 copysets healthy, version 0.1.0";
        for (writes, end, is_served) in [
            ("go_on", "; guests' writes go on", true),
            ("wait", "; guests' writes wait", false),
            ("refused", "; guests' writes are refused where they need new space", false),
            ("unknown", "; whether guests' writes go on is not known yet", false),
            ("", "", true),
        ] {
            status.writes = writes.into();
            assert_eq!(human(&status, false).lines().next(), Some(format!("{first}{end}").as_str()));
            assert_eq!(serves(&status), is_served, "{writes}");
        }
        (status.level, status.newest_level) = (1, 2);
        assert!(human(&status, false).contains("version 0.1.0, level 1 of 2\n"));
        status.level = 2;
        assert!(human(&status, false).contains("version 0.1.0, level 2\n"));
        status.warnings = vec![Warning { kind: "down".into(), text: "chunkserver 3 is down".into() }];
        assert_eq!(human(&status, false).lines().nth(1), Some("! chunkserver 3 is down"));
        assert!(missing(&status).is_some_and(|missing| missing.ends_with("; chunkserver 3 is down")));
    }

    #[test]
    fn only_troubled_copysets_are_listed_unless_asked() {
        let text = human(&status(), false);
        assert!(text.contains("1 of 2 copysets healthy"), "{text}");
        assert!(text.contains("  chunkserver 3 is down\n"), "{text}");
        assert!(text.contains("degraded") && !text.contains("\n      1  healthy"), "{text}");
        assert!(human(&status(), true).lines().count() > text.lines().count());
    }
}
