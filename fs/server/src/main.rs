//! `spline-fileserver`: a file server as a process. A thin shell around
//! [`spline_fileserver::FileServer`].

use clap::Parser;
use prometheus_client::registry::Registry;
use spline_fileserver::{Config, FileServer};
use spline_process::config::address::{self, Listen};
use spline_process::config::path;
use spline_process::flags::{exit_code, override_list};
use spline_process::{CommonFlags, allocator, environment, metrics, open_files, signals};
use spline_trust::{HostDir, Settings, Trust};
use std::net::SocketAddr;
use std::path::PathBuf;
use std::process::ExitCode;

/// Most threads for requests to volumes. They get half of the CPUs, because each file system has a
/// thread of its own.
const THREADS_MAX: usize = 8;
/// Each mount needs a descriptor.
const OPEN_FILES: u64 = 1 << 17;

/// File server of a Spline cluster: serves shared file systems to their mounts. It keeps no state;
/// run one or more
#[derive(Parser)]
#[command(name = "spline-fileserver", after_help = EXAMPLE)]
#[command(version = spline_process::build!().text())]
struct Flags {
    #[command(flatten)]
    common: CommonFlags,
    /// Metadata server; may be given several times
    #[arg(long, value_name = "ADDRESS", value_delimiter = ',', value_parser = address::server)]
    mds: Vec<String>,
    /// Serve mounts here; by default port 6730 of this host's address in the cluster
    #[arg(long, value_name = "ADDRESS", value_parser = address::listen)]
    listen: Option<SocketAddr>,
    /// Tell others this address instead
    #[arg(long, value_name = "ADDRESS")]
    advertise: Option<Listen>,
    /// The worker's config file, with the keys of the stores that tiers use
    #[arg(long, value_name = "FILE", value_parser = path::parser())]
    worker_config: Option<PathBuf>,
    /// Serve metrics over HTTP here
    #[arg(long, value_name = "ADDRESS")]
    metrics_listen: Option<Listen>,
}

const EXAMPLE: &str = "Example:\n  spline-fileserver --listen 10.0.0.1:6730 --mds 10.0.0.1:6700";

fn main() -> ExitCode {
    exit_code("spline-fileserver", run(&environment::parse()))
}

fn run(flags: &Flags) -> anyhow::Result<()> {
    let overrides = |config: &mut Config| {
        override_list(&mut config.mds, &flags.mds);
        config.listen = flags.listen.or(config.listen);
        config.advertise = flags.advertise.map_or(config.advertise, |flag| flag.0);
        config.metrics_listen = flags.metrics_listen.map_or(config.metrics_listen, |flag| flag.0);
        config.worker_config = flags.worker_config.clone().or(config.worker_config.take());
        config.worker_config.iter_mut().try_for_each(|it| path::expand("worker_config", it))?;
        path::expand("key_dir", &mut config.key_dir)?;
        path::expand("trust_dir", &mut config.trust_dir)
    };
    let Some(mut config) = flags.common.start("fileserver", overrides, Config::check)? else {
        return Ok(());
    };

    allocator::keep_freed();
    open_files::allow(OPEN_FILES);
    let stop = signals::Stop::install()?;

    config.mds = HostDir::new(&config.trust_dir).servers_or(config.mds);
    spline_trust::install(Trust::open(Settings {
        dir: Some(config.trust_dir.clone()),
        policy_file: None,
        local_tls: config.local_tls,
    })?);

    let cpus = std::thread::available_parallelism().map_or(1, usize::from);
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads((cpus / 2).clamp(1, THREADS_MAX))
        .enable_all()
        .build()?;
    let mut registry = Registry::default();
    let scrapers = config.metrics_listen.map(metrics::listen).transpose()?;

    let server = runtime.block_on(FileServer::start(config, &mut registry))?;
    let _metrics = scrapers.map(|socket| metrics::serve_on(socket, registry)).transpose()?;
    let _announced = flags.common.announce(&format!("file systems on {}", server.address()))?;

    stop.wait();
    tracing::info!("stopping");
    runtime.block_on(server.shutdown());
    // A lookup of a host name that hangs must not keep the process alive.
    runtime.shutdown_background();
    Ok(())
}
