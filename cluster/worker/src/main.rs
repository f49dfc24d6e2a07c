//! `spline-worker`: a worker as a process. A thin shell around [`spline_worker::Worker`].

use clap::Parser;
use prometheus_client::registry::Registry;
use spline_process::config::address::{self, Listen};
use spline_process::config::{path, rate};
use spline_process::flags::{exit_code, override_list};
use spline_process::{CommonFlags, allocator, environment, metrics, signals};
use spline_trust::{HostDir, Settings, Trust};
use spline_types::ByteSize;
use spline_worker::{Config, Worker};
use std::net::SocketAddr;
use std::process::ExitCode;

/// Worker of a Spline cluster: flattens clones, makes backups and reads them. It keeps no state;
/// run one or more
#[derive(Parser)]
#[command(name = "spline-worker", after_help = EXAMPLE)]
#[command(version = spline_process::build!().text())]
struct Flags {
    #[command(flatten)]
    common: CommonFlags,
    /// Metadata server; may be given several times
    #[arg(long, value_name = "ADDRESS", value_delimiter = ',', value_parser = address::server)]
    mds: Vec<String>,
    /// Serve reads of backups here; by default port 6720 of this host's address in the cluster
    #[arg(long, value_name = "ADDRESS", value_parser = address::listen)]
    listen: Option<SocketAddr>,
    /// Tell others this address instead
    #[arg(long, value_name = "ADDRESS")]
    advertise: Option<Listen>,
    /// Bytes per second that backups and flattens copy together, such as 50M; 0: no limit
    #[arg(long, value_name = "SIZE", value_parser = task_rate)]
    task_rate: Option<ByteSize>,
    /// Serve metrics over HTTP here
    #[arg(long, value_name = "ADDRESS")]
    metrics_listen: Option<Listen>,
}

const EXAMPLE: &str = "Example:\n  spline-worker --listen 10.0.0.1:6720 --mds 10.0.0.1:6700";

/// `100Mb` counts bytes, with a warning, because a server must start with the flags of an earlier
/// release.
fn task_rate(text: &str) -> Result<ByteSize, String> {
    rate::parse(text).or_else(|why| {
        let size: ByteSize = text.parse().map_err(|_| why.clone())?;
        eprintln!("warning: --task-rate is taken as {size}/s: {why}");
        Ok(size)
    })
}

fn main() -> ExitCode {
    exit_code("spline-worker", run(&environment::parse()))
}

fn run(flags: &Flags) -> anyhow::Result<()> {
    let overrides = |config: &mut Config| {
        override_list(&mut config.mds, &flags.mds);
        config.listen = flags.listen.or(config.listen);
        config.advertise = flags.advertise.map_or(config.advertise, |flag| flag.0);
        config.task_rate = flags.task_rate.unwrap_or(config.task_rate);
        config.metrics_listen = flags.metrics_listen.map_or(config.metrics_listen, |flag| flag.0);
        config.keys.file.clone_from(&flags.common.config);
        path::expand("trust_dir", &mut config.trust_dir)
    };
    let Some(mut config) = flags.common.start("worker", overrides, Config::check)? else {
        return Ok(());
    };

    allocator::keep_freed();
    let stop = signals::Stop::install()?;

    config.mds = HostDir::new(&config.trust_dir).servers_or(config.mds);
    spline_trust::install(Trust::open(Settings {
        dir: Some(config.trust_dir.clone()),
        policy_file: None,
        local_tls: config.local_tls,
    })?);

    let runtime = tokio::runtime::Builder::new_multi_thread().enable_all().build()?;
    let mut registry = Registry::default();
    let scrapers = config.metrics_listen.map(metrics::listen).transpose()?;

    let worker = runtime.block_on(Worker::start(config, &mut registry))?;
    let _metrics = scrapers.map(|socket| metrics::serve_on(socket, registry)).transpose()?;
    let _announced = flags.common.announce(&format!("backups on {}", worker.address()))?;

    stop.wait();
    tracing::info!("stopping");
    runtime.block_on(worker.shutdown());
    // A directory on a file server that hangs must not keep the process alive.
    runtime.shutdown_background();
    Ok(())
}
