//! `spline cluster …`
//!
//! Called by `main`. Must not know generated types or how a table is drawn.

pub(crate) mod close_open;
pub(crate) mod disks;
pub(crate) mod host_loss;
pub(crate) mod maintenance;
mod recover;
mod salvage;
mod scrub;
mod settings;
pub(crate) mod status;

use crate::mds_connection::Caller;
use clap::Subcommand;

/// Executes one command on the cluster.
///
/// # Errors
/// The metadata server's error, or that it does not answer. `NotServing` if the status was
/// printed and nothing needs to be added.
pub(crate) async fn run(command: ClusterCommand, caller: &Caller) -> anyhow::Result<()> {
    match command {
        ClusterCommand::Status { wait, copysets } => status::run(wait, copysets, caller).await,
        ClusterCommand::Disks(command) => disks::run(command, caller).await,
        ClusterCommand::Access(command) => close_open::run(command, caller).await,
        ClusterCommand::Recover(flags) => recover::run(&flags, caller).await,
        ClusterCommand::Salvage(flags) => salvage::run(&flags, caller).await,
        ClusterCommand::Scrub(args) => scrub::run(&args, caller).await,
        ClusterCommand::Set { settings, yes } => settings::run(&settings, yes, caller).await,
        ClusterCommand::Upgrade { force } => upgrade(force, caller).await,
    }
}

async fn lose(id: u32, force: bool, caller: &Caller) -> anyhow::Result<()> {
    let copysets = caller.connect().await?.lose_chunkserver(id, force).await?;
    let answer = serde_json::json!({ "lost": id, "copysets": copysets });
    caller.output.print(&answer, |_| {
        format!("chunkserver {id} is given up; copysets that lack a replica now: {copysets}\n")
    })
}

async fn upgrade(force: bool, caller: &Caller) -> anyhow::Result<()> {
    let (from, level) = caller.connect().await?.upgrade_cluster(force).await?;
    let text = if from == level {
        format!(
            "the cluster has level {level} already, the newest that its metadata server knows\n"
        )
    } else {
        format!(
            "the cluster has gone on from level {from} to {level}; older builds are refused from \
             now on\n"
        )
    };
    caller.output.print(&serde_json::json!({ "from": from, "level": level }), |_| text)
}

/// Commands on the cluster.
#[derive(Subcommand, Debug)]
pub(crate) enum ClusterCommand {
    /// Show chunkservers and copysets, and whether guests can write
    #[command(after_help = "Examples:\n  \
                            spline cluster status --copysets\n  \
                            spline cluster status --wait 1min\n\n\
                            Exit status:\n  \
                            0  guests can write, even if a replica is missing\n  \
                            1  no metadata server answers, or --wait ended before the cluster was \
                            healthy\n  \
                            2  wrong usage\n  \
                            3  guests' writes wait or are refused, or their state is not known \
                            yet; lines that begin with ! say why")]
    Status {
        /// Wait until every copyset is healthy, at most for this time, such as 1min or 60
        /// (seconds); then fail, and say what is missing
        #[arg(long, value_name = "DURATION", value_parser = crate::flags::value::seconds)]
        wait: Option<u32>,
        /// List every copyset, not only the first that are not healthy
        #[arg(long)]
        copysets: bool,
    },
    /// Commands on disks.
    #[command(flatten)]
    Disks(crate::commands::cluster::disks::Command),
    /// Commands that close and open the cluster.
    #[command(flatten)]
    Access(crate::commands::cluster::close_open::Command),
    /// Go on without hosts that are lost for good, although the cluster has no quorum without them:
    /// restore the metadata from this host, salvage, and remove them. Only a plan, until --yes
    #[command(after_help = "Examples, on a host that has survived:\n  \
                            spline cluster recover host2 host3\n  \
                            spline cluster recover host2 host3 --yes")]
    Recover(recover::RecoverFlags),
    /// Let copysets go on that have lost their quorum for good, and tell what each volume has
    /// lost. Only a plan, until --yes
    #[command(after_help = "Examples:\n  \
                            spline cluster salvage 4 7\n  \
                            spline cluster salvage host2 host3 --yes")]
    Salvage(salvage::SalvageFlags),
    /// Check all disks: read every block, compare the replicas, and repair what is damaged. The
    /// chunkservers also do that all the time, slowly
    #[command(after_help = "Examples:\n  \
                            spline cluster scrub\n  \
                            spline cluster scrub disk0 --rate 50M\n  \
                            spline cluster scrub --status\n\n\
                            Exit status:\n  \
                            0  all data is sound, or was repaired\n  \
                            1  damage remains, or a chunkserver was not checked; or the command \
                            failed\n  \
                            2  wrong usage")]
    Scrub(scrub::ScrubFlags),
    /// Change settings of the cluster, or show them. They have the keys of mds.toml, and win over
    /// that file on every metadata server
    #[command(after_help = "Examples:\n  \
                            spline cluster set                       show all\n  \
                            spline cluster set replicas=3 rebuild_after=30min")]
    Set {
        /// What to change, such as replicas=3
        #[arg(value_name = "KEY=VALUE", value_parser = crate::flags::size::setting)]
        settings: Vec<String>,
        /// Also lower the number of replicas, which deletes copies of all data
        #[arg(long, short)]
        yes: bool,
    },
    /// Raise the cluster's level: let it use the features of the new build, once all servers and
    /// gateways run it. Before this command, each of them can go back to the old build; afterwards
    /// older builds are refused
    #[command(after_help = "Example, after spline upgrade:\n  spline cluster upgrade")]
    Upgrade {
        /// Upgrade even if gateways that no longer exist have not given their volumes back, or
        /// workers run an old build. Those workers get no more tasks
        #[arg(long)]
        force: bool,
    },
}
