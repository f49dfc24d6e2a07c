//! `spline-nvme`: a portal as a process. A thin shell around [`spline_nvme::Portal`].

use clap::Parser;
use prometheus_client::registry::Registry;
use spline_nvme::{Config, Portal};
use spline_process::config::address::{self, Listen};
use spline_process::config::path;
use spline_process::flags::{exit_code, override_list, override_with};
use spline_process::{CommonFlags, environment, metrics, signals};
use spline_trust::{HostDir, Settings, Trust};
use std::net::SocketAddr;
use std::path::PathBuf;
use std::process::ExitCode;

/// Portal of a Spline cluster: serves exported volumes by NVMe over TCP. It keeps no state; run
/// one beside the gateway on two or more hosts
#[derive(Parser)]
#[command(name = "spline-nvme", after_help = EXAMPLE)]
#[command(version = spline_process::build!().text())]
struct Flags {
    #[command(flatten)]
    common: CommonFlags,
    /// Serve initiators here; the traffic is not encrypted
    #[arg(long, value_name = "ADDRESS", value_parser = address::listen)]
    listen: Option<SocketAddr>,
    /// Tell initiators this address instead
    #[arg(long, value_name = "ADDRESS")]
    advertise: Option<Listen>,
    /// Link socket of this host's gateway
    #[arg(long, value_name = "PATH", value_parser = path::parser())]
    gateway_socket: Option<PathBuf>,
    /// Metadata server; may be given several times
    #[arg(long, value_name = "ADDRESS", value_delimiter = ',', value_parser = address::server)]
    mds: Vec<String>,
    /// Serve metrics over HTTP here
    #[arg(long, value_name = "ADDRESS")]
    metrics_listen: Option<Listen>,
}

const EXAMPLE: &str = "Example:\n  spline-nvme --listen 10.0.0.1:4420\n  spline nvme export disk0";

fn main() -> ExitCode {
    exit_code("spline-nvme", run(&environment::parse()))
}

fn run(flags: &Flags) -> anyhow::Result<()> {
    let overrides = |config: &mut Config| {
        override_list(&mut config.mds, &flags.mds);
        override_with(&mut config.gateway_socket, &flags.gateway_socket);
        config.listen = flags.listen.or(config.listen);
        config.advertise = flags.advertise.map_or(config.advertise, |flag| flag.0);
        config.metrics_listen = flags.metrics_listen.map_or(config.metrics_listen, |flag| flag.0);
        path::expand("gateway_socket", &mut config.gateway_socket)?;
        path::expand("trust_dir", &mut config.trust_dir)
    };
    let Some(mut config) = flags.common.start("nvme", overrides, Config::check)? else {
        return Ok(());
    };

    let stop = signals::Stop::install()?;
    config.mds = HostDir::new(&config.trust_dir).servers_or(config.mds);
    let dir = Some(config.trust_dir.clone());
    spline_trust::install(Trust::open(Settings { dir, ..Settings::default() })?);

    let mut runtime = tokio::runtime::Builder::new_multi_thread();
    let runtime = runtime.worker_threads(2).enable_all().build()?;
    let mut registry = Registry::default();
    let scrapers = config.metrics_listen.map(metrics::listen).transpose()?;

    let log_json = flags.common.log_json;
    let portal = runtime.block_on(async { Portal::start(config, log_json, &mut registry) })?;
    let _metrics = scrapers.map(|socket| metrics::serve_on(socket, registry)).transpose()?;
    let _announced = flags.common.announce(&format!("NVMe over TCP on {}", portal.address()))?;

    stop.wait();
    tracing::info!("stopping");
    runtime.block_on(portal.shutdown());
    runtime.shutdown_background();
    Ok(())
}
