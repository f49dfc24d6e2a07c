//! The metadata server: volumes, sessions, the places of chunks, and the schedulers that keep chunks replicated.
//!
//! Knows: volumes and their segments, sessions and leases of gateways, chunkservers, copysets, placement, operators.
//! Must never know: the data plane, chunk contents, how raft or a chunkserver works, what guests do with a volume.
//!
//! Modules in the order in which a request meets them: [`service`] → [`volume`], [`session`], [`cluster`] (these use [`context`],
//! [`lease`], [`topology`], [`placement`] and [`scheduler`]) → [`ledger`] → [`command`] → [`machine`] → [`state`] → [`store`]. All of them
//! may return a [`refusal`]. [`health`] is the state of the cluster as operators see it. [`metrics`] and [`config`] belong to the process.
//!
//! Invariants: `one_writer` (a session is a compare-and-swap of the volume's epoch in replicated state), `replicas_identical` (`apply` is
//! deterministic), `bounded` (every list that a request can extend has a limit).

pub mod cluster;
pub mod command;
pub mod config;
pub mod context;
pub mod dump;
pub mod health;
mod json;
pub mod lease;
pub mod ledger;
pub mod machine;
pub mod metrics;
pub mod placement;
pub mod refusal;
pub mod scheduler;
pub mod service;
pub mod session;
pub mod state;
pub mod store;
pub mod topology;
pub mod volume;

pub use config::Config;

use anyhow::{Context as _, bail};
use cluster::Cluster;
use command::Command;
use context::Context;
use ledger::Ledger;
use machine::Machine;
use metrics::Metrics;
use prometheus_client::registry::Registry;
use service::Service;
use spline_process::listening;
use spline_raft::{Group, GroupId, NodeId, ProposeError, RaftConfig, RaftHost};
use spline_rpc::caller::unix;
use spline_types::Level;
use state::MetaState;
use std::net::SocketAddr;
use std::os::unix::net::UnixListener;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};
use store::Store;
use tokio::net::TcpListener;
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio_stream::wrappers::TcpListenerStream;
use tonic::transport::server::Router;

/// File name of the tables.
const TABLES: &str = "meta.redb";
/// The only raft group of the metadata.
const GROUP: GroupId = GroupId(1);
/// Node id of this process. The group has only one member so far.
const NODE: NodeId = NodeId(1);
/// How long a start waits until this node leads the group. A group of one member needs one election.
const LEAD_LIMIT: Duration = Duration::from_secs(30);
/// How often a start checks whether this node leads the group.
const LEAD_POLL: Duration = Duration::from_millis(5);
/// Bytes of a log segment: commands are small and few.
const LOG_SEGMENT_BYTES: u64 = 8 << 20;
/// Bytes of log after which a checkpoint is recorded. Checkpoints are cheap here.
const CHECKPOINT_LOG_BYTES: u64 = 4 << 20;
/// Interval at which the schedulers run.
const TICK: Duration = Duration::from_millis(500);
/// How long a shutdown waits for requests in progress.
const DRAIN_LIMIT: Duration = Duration::from_secs(2);

/// A running metadata server.
pub struct Mds {
    address: SocketAddr,
    host: RaftHost,
    group: Group,
    stop: watch::Sender<bool>,
    serving: JoinHandle<()>,
    ticking: JoinHandle<()>,
}

impl Mds {
    /// Opens or creates the data directory. Returns when the services answer.
    ///
    /// # Errors
    /// If a configured value is invalid or something can not be opened; if another process uses the directory; if the raft log is missing
    /// although the tables exist.
    pub async fn start(config: Config, registry: &mut Registry) -> anyhow::Result<Mds> {
        config.check().map_err(anyhow::Error::msg)?;
        let listener = TcpListener::bind(config.listen)
            .await
            .with_context(|| format!("can not listen for metadata requests: listen={}", config.listen))?;
        let address = listener.local_addr()?;
        let metrics = Metrics::new(registry);
        let (host, group, ledger) = open(&config.data_dir, &metrics, registry).await?;
        found(&ledger).await?;
        tell_without_effect(&ledger, &config);
        let people = listening::for_people(&config.admin_socket);
        let context = Arc::new(Context::new(ledger, config, metrics));
        let cluster = Cluster::new(Arc::clone(&context));
        let (stop, stopped) = watch::channel(false);
        let id = context.ledger.peek(|state| state.cluster().parse()).map_err(anyhow::Error::msg)?;
        let router = Service::new(context, cluster.clone()).router(&id);
        let serving = tokio::spawn(serve(listener, people, router, stopped.clone()));
        let ticking = tokio::spawn(tick(cluster, stopped));
        tracing::info!(%address, "metadata server is ready");
        Ok(Mds { address, host, group, stop, serving, ticking })
    }

    /// Puts a backup of a data directory into use. Ids that may have been assigned since the backup was made are not assigned again, and
    /// chunkservers accept the restored state. `copy` may be `data_dir` itself; otherwise `data_dir` must be empty.
    ///
    /// # Errors
    /// If `data_dir` contains other files, or the backup can not be read.
    pub async fn restore(copy: &Path, data_dir: &Path) -> anyhow::Result<()> {
        let is_copied = copy_dir(copy, data_dir)?;
        let mut registry = Registry::default();
        let (host, _group, ledger) = open(data_dir, &Metrics::new(&mut registry), &mut registry).await?;
        if ledger.peek(MetaState::copyset_count) == 0 {
            host.shutdown().await;
            drop((host, ledger));
            if is_copied {
                empty(data_dir)?;
            }
            bail!(
                "the copy was made before the cluster could hold data, and would assign ids again that are in use now; take a newer \
                 one, or begin a new cluster with empty directories: path={}",
                copy.display()
            );
        }
        let outcome = ledger.propose(Command::Restore { now_ms: context::unix_ms() }).await;
        host.shutdown().await;
        outcome?;
        Ok(())
    }

    /// The address of the gRPC services.
    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// Waits until this server fails, and returns the reason: its log or its tables can not be used any more, so it can neither change nor
    /// read metadata. The process should exit. After a restart it recovers from the log.
    pub async fn failed(&self) -> String {
        tokio::select! {
            // A failed log also stops the group, so check the log first: it is the cause.
            biased;
            why = self.host.failed() => format!("write-ahead log failed: {why}"),
            why = self.group.stopped() => format!("metadata group has stopped: {why}"),
        }
    }

    /// Stops the services, within a time limit, and closes the log and the tables.
    pub async fn shutdown(self) {
        self.stop.send_replace(true);
        let aborter = self.serving.abort_handle();
        if tokio::time::timeout(DRAIN_LIMIT, self.serving).await.is_err() {
            aborter.abort();
        }
        if let Err(error) = self.ticking.await {
            tracing::error!(%error, "scheduler task failed");
        }
        self.host.shutdown().await;
    }
}

/// Removes the files that [`copy_dir`] has created.
fn empty(data_dir: &Path) -> anyhow::Result<()> {
    std::fs::remove_dir_all(data_dir.join("raft"))?;
    for entry in std::fs::read_dir(data_dir)? {
        std::fs::remove_file(entry?.path())?;
    }
    Ok(())
}

/// Copies a data directory to an empty place, unless both are the same. Returns whether it copied.
fn copy_dir(from: &Path, to: &Path) -> anyhow::Result<bool> {
    let is_data = from.join(TABLES).is_file() && from.join("raft").is_dir();
    anyhow::ensure!(is_data, "not a copy of a metadata server's data_dir: path={}", from.display());
    std::fs::create_dir_all(to).with_context(|| format!("path={}", to.display()))?;
    if from.canonicalize()? == to.canonicalize()? {
        return Ok(false);
    }
    anyhow::ensure!(
        std::fs::read_dir(to)?.next().is_none(),
        "data_dir has something already, move it away first: path={}",
        to.display()
    );
    std::fs::create_dir(to.join("raft"))?;
    for part in [Path::new(""), Path::new("raft")] {
        for entry in std::fs::read_dir(from.join(part))?.collect::<Result<Vec<_>, _>>()? {
            if entry.file_type()?.is_file() {
                let (from, to) = (entry.path(), to.join(part).join(entry.file_name()));
                std::fs::copy(&from, &to)
                    .with_context(|| format!("could not copy path={}", from.display()))?;
                std::fs::File::open(&to)?.sync_all()?;
            }
        }
        std::fs::File::open(to.join(part))?.sync_all()?;
    }
    Ok(true)
}

/// Opens tables and log, starts the group and waits until this node leads it.
async fn open(
    dir: &Path,
    metrics: &Metrics,
    registry: &mut Registry,
) -> anyhow::Result<(RaftHost, Group, Ledger)> {
    let raft_dir = dir.join("raft");
    std::fs::create_dir_all(&raft_dir)
        .with_context(|| format!("can not create the data directory: data_dir={}", dir.display()))?;
    let store = Arc::new(Store::open(&dir.join(TABLES))?);
    let machine = Machine::load(store, metrics.apply.clone())?;
    let (state, level) = (machine.state(), machine.level());
    let is_new = machine.applied().is_none();
    let mut raft = RaftConfig::new(raft_dir, NODE.host());
    // The group has one member, so an election needs no other process.
    raft.heartbeat = Duration::from_millis(100);
    raft.election_min = Duration::from_millis(200);
    raft.election_max = Duration::from_millis(300);
    raft.checkpoint_log_bytes = CHECKPOINT_LOG_BYTES;
    raft.wal.segment_bytes = LOG_SEGMENT_BYTES;
    raft.wal.spare_segments = 1;
    raft.level = level.clone();
    let host = RaftHost::open(raft, registry).await?;
    let group = host.start_group(GROUP, NODE, machine).await?;
    if is_new {
        group.bootstrap(&[NODE]).await?;
    } else if group.status().voters.is_empty() {
        host.shutdown().await;
        bail!(
            "the raft log is missing but the tables are not, restore data_dir from a backup as a whole: data_dir={}",
            dir.display()
        );
    }
    lead(&group).await?;
    Ok((host, group.clone(), Ledger::new(group, state, level)))
}

/// Waits until this node leads the group and has applied everything that was ever acknowledged.
async fn lead(group: &Group) -> anyhow::Result<()> {
    let start = Instant::now();
    loop {
        match group.read_lease().await {
            Ok(_) => return Ok(()),
            Err(ProposeError::Stopped) => bail!("the metadata group has stopped: {}", group.stopped().await),
            Err(error) if start.elapsed() > LEAD_LIMIT => {
                bail!("the metadata group has no leader: waited={LEAD_LIMIT:?} error={error}")
            }
            Err(_) => tokio::time::sleep(LEAD_POLL).await,
        }
    }
}

/// Creates the cluster's id if there is none. A new cluster starts at the oldest level that this build knows, so that hosts with the
/// previous build can join. An existing cluster with an older level is raised to that level, because this build does not write older
/// formats.
async fn found(ledger: &Ledger) -> anyhow::Result<()> {
    if ledger.peek(|state| state.cluster().is_empty()) {
        let cluster = format!("{:032x}", rand::random::<u128>());
        ledger.propose(Command::FoundAt { level: Level::newest() }).await?;
        ledger.propose(Command::Found { cluster }).await?;
    }
    let (level, oldest) = (ledger.peek(MetaState::level), Level::oldest());
    if level < oldest {
        tracing::info!(%level, now = %oldest, "raising the cluster's level: this build does not write the formats of the old one");
        if let Err(refusal) = ledger.propose(Command::RaiseLevel { level: oldest, force: false }).await {
            tracing::warn!(%refusal, "their guests wait until that is done");
            ledger.propose(Command::RaiseLevel { level: oldest, force: true }).await?;
        }
    }
    Ok(())
}

/// Logs which configured values differ from those of the cluster, and have no effect.
fn tell_without_effect(ledger: &Ledger, config: &Config) {
    // While a replica is being replaced, its copyset has one member more.
    let (copysets, replicas) = ledger.peek(|state| {
        let replicas = state.copysets().map(|(_, copyset)| copyset.servers().len()).min().unwrap_or(0);
        (state.copyset_count() as u32, replicas as u32)
    });
    for (key, configured, is) in config.without_effect(copysets, replicas) {
        tracing::warn!(
            key,
            configured,
            cluster = is,
            "configured value has no effect: the cluster's copysets were made with another one; set it to the cluster's"
        );
    }
}

async fn serve(
    listener: TcpListener,
    people: Option<UnixListener>,
    router: Router,
    stopped: watch::Receiver<bool>,
) {
    let stop = || {
        let mut stopped = stopped.clone();
        async move {
            // An error means that the sender was dropped. Stop then too.
            let _ = stopped.wait_for(|stopped| *stopped).await;
        }
    };
    let people = async {
        let Some(incoming) = people.map(unix::incoming).transpose()? else { return Ok(()) };
        anyhow::Ok(router.clone().serve_with_incoming_shutdown(incoming, stop()).await?)
    };
    let incoming = TcpListenerStream::new(listener);
    let (served, people) =
        tokio::join!(router.clone().serve_with_incoming_shutdown(incoming, stop()), people);
    if let Err(error) = served.map_err(anyhow::Error::new).and(people) {
        tracing::error!(%error, "metadata services failed");
    }
}

async fn tick(cluster: Cluster, mut stopped: watch::Receiver<bool>) {
    // Run a tick whenever the wait for the stop times out.
    while tokio::time::timeout(TICK, stopped.wait_for(|stopped| *stopped)).await.is_err() {
        cluster.tick().await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use bytes::Bytes;
    use spline_raft::LogCommand;

    #[tokio::test(flavor = "multi_thread")]
    async fn a_group_that_stops_ends_the_server_and_its_next_start() {
        let dir = tempfile::tempdir().expect("tempdir");
        let config = || Config {
            data_dir: dir.path().to_path_buf(),
            listen: ([127, 0, 0, 1], 0).into(),
            admin_socket: "".into(),
            ..Config::default()
        };
        let mds = Mds::start(config(), &mut Registry::default()).await.expect("starts");
        assert!(tokio::time::timeout(2 * TICK, mds.failed()).await.is_err(), "all is well");
        // A newer version may have written this to the log. It can not be applied, so the group stops.
        let strange = LogCommand::new(Bytes::from_static(br#"{"v":999,"command":"x"}"#), Bytes::new());
        mds.group.propose(strange).await.expect_err("can not be applied");
        let why = tokio::time::timeout(LEAD_LIMIT, mds.failed()).await.expect("is told");
        assert!(why.starts_with("metadata group has stopped: ") && why.contains("999"), "{why}");
        mds.shutdown().await;
        let refused = Mds::start(config(), &mut Registry::default()).await.err().expect("can not start");
        assert!(format!("{refused:#}").contains("999"), "{refused:#}");
    }
}
