//! `spline-api`: the HTTP API and the console as a process. A thin shell around
//! [`spline_api::Api`].

use clap::Parser;
use prometheus_client::registry::Registry;
use spline_api::{Api, Config};
use spline_process::config::address::{self, Listen};
use spline_process::flags::{exit_code, override_list};
use spline_process::{CommonFlags, environment, metrics, signals};
use spline_trust::{Settings, Trust};
use std::net::SocketAddr;
use std::process::ExitCode;

/// HTTP API and web console of a Spline cluster. It keeps no state; run one or more
#[derive(Parser)]
#[command(name = "spline-api", after_help = EXAMPLE)]
#[command(version = spline_process::build!().text())]
struct Flags {
    #[command(flatten)]
    common: CommonFlags,
    /// Metadata server, as HOST:PORT or the path of a socket; may be given several times
    #[arg(long, value_name = "ADDRESS", value_delimiter = ',')]
    mds: Vec<String>,
    /// Serve HTTP here; beyond loopback with TLS
    #[arg(long, value_name = "ADDRESS", value_parser = address::listen)]
    listen: Option<SocketAddr>,
    /// Serve metrics over HTTP here
    #[arg(long, value_name = "ADDRESS")]
    metrics_listen: Option<Listen>,
}

const EXAMPLE: &str = "Example:\n  spline-api --listen 127.0.0.1:6780\n  spline console";

fn main() -> ExitCode {
    exit_code("spline-api", run(&environment::parse()))
}

fn run(flags: &Flags) -> anyhow::Result<()> {
    let overrides = |config: &mut Config| {
        override_list(&mut config.mds, &flags.mds);
        config.listen = flags.listen.unwrap_or(config.listen);
        config.metrics_listen = flags.metrics_listen.map_or(config.metrics_listen, |flag| flag.0);
        Ok(())
    };
    let Some(config) = flags.common.start("api", overrides, Config::check)? else {
        return Ok(());
    };

    let stop = signals::Stop::install()?;
    let dir = Some(config.trust_dir.clone()).filter(|dir| !dir.as_os_str().is_empty());
    spline_trust::install(Trust::open(Settings { dir, ..Settings::default() })?);

    let mut runtime = tokio::runtime::Builder::new_multi_thread();
    let runtime = runtime.worker_threads(2).enable_all().build()?;
    let mut registry = Registry::default();
    let scrapers = config.metrics_listen.map(metrics::listen).transpose()?;

    let api = runtime.block_on(Api::start(config, &mut registry))?;
    let _metrics = scrapers.map(|socket| metrics::serve_on(socket, registry)).transpose()?;
    let _announced = flags.common.announce(&format!("console on {}", api.url()))?;

    stop.wait();
    tracing::info!("stopping");
    runtime.block_on(api.shutdown());
    runtime.shutdown_background();
    Ok(())
}
