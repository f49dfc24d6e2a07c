//! `spline cluster …`
//!
//! Called by `main`. Must not know generated types or how a table is drawn.

pub mod access;
pub mod disks;
pub mod scrub;
pub mod settings;
mod status;

use crate::args;
use crate::mds::MdsClient;
use crate::ui::output::Output;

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
    match command {
        args::Cluster::Status { wait, copysets } => status::run(wait, copysets, mds, output).await,
        args::Cluster::Disks(command) => disks::run(command, mds, output).await,
        args::Cluster::Access(command) => access::run(command, mds, output).await,
        args::Cluster::Scrub(wanted) => scrub::run(&wanted, mds, output).await,
        args::Cluster::Set { settings, yes } => settings::run(&settings, yes, mds, output).await,
        args::Cluster::Upgrade { force } => upgrade(force, mds, output).await,
    }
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
