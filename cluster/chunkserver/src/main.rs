//! `spline-chunkserver`: a chunkserver as a process. A thin shell around
//! [`spline_chunkserver::Chunkserver`].

use clap::Parser;
use futures_util::FutureExt;
use prometheus_client::registry::Registry;
use spline_chunkserver::SetAside;
use spline_chunkserver::store::open_file_limit;
use spline_chunkserver::{Chunkserver, Config};
use spline_process::config::{address, path, size};
use spline_process::flags::{exit_code, override_list, override_with};
use spline_process::{CommonFlags, allocator, environment, metrics, signals};
use spline_trust::{HostDir, POLICY_FILE, Settings, Trust};
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;
use tokio::net::UnixStream;

/// Chunkserver of a Spline cluster: one per disk
#[derive(Parser)]
#[command(name = "spline-chunkserver", after_help = EXAMPLE)]
#[command(version = spline_process::build!().text())]
struct Flags {
    #[command(flatten)]
    common: CommonFlags,
    /// Keep chunks and log here
    #[arg(long, value_name = "DIR")]
    data_dir: Option<PathBuf>,
    /// Serve gateways and peers here
    #[arg(long, value_name = "ADDRESS", value_parser = address::written)]
    listen: Option<String>,
    /// Tell others this address instead
    #[arg(long, value_name = "ADDRESS", value_parser = address::written)]
    advertise: Option<String>,
    /// Failure domain of this server
    #[arg(long, value_name = "NAME")]
    zone: Option<String>,
    /// Class of the disk, which decides its pool (default: nvme, ssd or hdd, as detected)
    #[arg(long, value_name = "NAME")]
    class: Option<String>,
    /// Metadata server; may be given several times
    #[arg(long, value_name = "ADDRESS", value_delimiter = ',', value_parser = address::server)]
    mds: Vec<String>,
    /// Bytes that chunks may take, such as 2T
    #[arg(long, value_name = "SIZE", value_parser = size::written)]
    capacity: Option<String>,
    /// Serve metrics over HTTP here
    #[arg(long, value_name = "ADDRESS", value_parser = address::written)]
    metrics_listen: Option<String>,
}

const EXAMPLE: &str = "Example:\n  \
                       spline-chunkserver --data-dir /data/disk0 --listen 10.0.0.1:6800 --zone \
                       rack1 --mds 10.0.0.1:6700";

/// How long a shutdown may take. The next start replays the log in any case.
const STOP_LIMIT: Duration = Duration::from_secs(15);
/// The same if the disk has failed or stalls.
const END_LIMIT: Duration = Duration::from_secs(5);

impl Flags {
    fn apply_to(&self, config: &mut Config) {
        override_with(&mut config.data_dir, &self.data_dir);
        override_with(&mut config.listen, &self.listen);
        override_with(&mut config.advertise, &self.advertise);
        override_with(&mut config.zone, &self.zone);
        override_with(&mut config.class, &self.class);
        override_with(&mut config.capacity, &self.capacity);
        override_with(&mut config.metrics_listen, &self.metrics_listen);
        override_list(&mut config.mds, &self.mds);
    }
}

fn main() -> ExitCode {
    exit_code("spline-chunkserver", run(&environment::parse()))
}

/// Starts on the data directory, or in its place if that is an old copy.
async fn start(config: Config, registry: &mut Registry) -> anyhow::Result<Chunkserver> {
    match Chunkserver::start(config.clone(), registry).await {
        Err(error) if error.is::<SetAside>() => {
            tracing::error!("{error}");
            *registry = Registry::default();
            Chunkserver::start(config, registry).await
        }
        started => started,
    }
}

fn run(flags: &Flags) -> anyhow::Result<()> {
    let overrides = |config: &mut Config| {
        flags.apply_to(config);
        path::expand("trust_dir", &mut config.trust_dir)?;
        path::expand("data_dir", &mut config.data_dir)
    };
    let check = |config: &Config| {
        config.check()?;
        open_file_limit::chunks(config.open_chunks).map(drop)
    };
    let Some(mut config) = flags.common.start("chunkserver", overrides, check)? else {
        return Ok(());
    };
    allocator::keep_freed();
    let stop = signals::Stop::install()?;
    config.mds = HostDir::new(&config.trust_dir).servers_or(config.mds);
    spline_trust::install(Trust::open(Settings {
        dir: Some(config.trust_dir.clone()),
        policy_file: Some(config.data_dir.join(POLICY_FILE)),
        local_tls: config.local_tls,
    })?);
    // For what is not on the IO path. The chunkserver starts a thread for that.
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .max_blocking_threads(2)
        .build()?;
    let mut registry = Registry::default();
    let scrapers = config.metrics_listen()?.map(metrics::listen).transpose()?;
    let stop = {
        let _inside = runtime.enter();
        UnixStream::from_std(stop.into_socket()?)?
    };
    // A new directory may wait long for a metadata server.
    let started = runtime.block_on(async {
        tokio::select! {
            started = start(config, &mut registry) => started.map(Some),
            _ = stop.readable() => Ok(None),
        }
    })?;
    let Some(chunkserver) = started else {
        tracing::info!("stopped before it started to serve");
        return Ok(());
    };
    let _metrics = scrapers.map(|socket| metrics::serve_on(socket, registry)).transpose()?;
    let _announced = flags.common.announce(&format!("chunks on {}", chunkserver.wire_address()))?;
    let failed = runtime.block_on(async {
        tokio::select! {
            _ = stop.readable() => None,
            why = chunkserver.failed() => Some(why),
        }
    });
    match &failed {
        Some(why) => {
            tracing::error!(
                why,
                "chunkserver can not continue and ends: remove the cause, then start it again"
            )
        }
        None => tracing::info!("stopping"),
    }

    // Work that hangs on the disk must not keep the process alive.
    let limit = if failed.is_some() || chunkserver.is_stalled() { END_LIMIT } else { STOP_LIMIT };
    let shutdown = runtime.spawn(chunkserver.shutdown().boxed());
    if runtime.block_on(async { tokio::time::timeout(limit, shutdown).await }).is_err() {
        tracing::warn!("the disk does not respond, ending without a complete shutdown");
    }
    // Dropping its tasks would wait for the IO thread.
    std::mem::forget(runtime);
    failed.map_or(Ok(()), |why| Err(anyhow::Error::msg(why)))
}
