//! `spline-agent`: an agent as a process. A thin shell around [`spline_agent::Agent`].

use clap::Parser;
use prometheus_client::registry::Registry;
use spline_agent::{Agent, Config};
use spline_process::config::address::{self, Listen};
use spline_process::config::path;
use spline_process::flags::{exit_code, override_list};
use spline_process::{CommonFlags, environment, metrics, signals};
use spline_trust::{HostDir, Settings, Trust};
use std::net::SocketAddr;
use std::process::ExitCode;

/// Agent of a Spline host: restarts its services for spline upgrade, watches its disks, lists the
/// addresses of metrics, and calls the webhooks. Run one on each host, as root
#[derive(Parser)]
#[command(name = "spline-agent", after_help = EXAMPLE)]
#[command(version = spline_process::build!().text())]
struct Flags {
    #[command(flatten)]
    common: CommonFlags,
    /// Serve spline upgrade here (default: port 6740 of this host's address in the cluster)
    #[arg(long, value_name = "ADDRESS", value_parser = address::listen)]
    listen: Option<SocketAddr>,
    /// Metadata server; may be given several times
    #[arg(long, value_name = "ADDRESS", value_delimiter = ',', value_parser = address::server)]
    mds: Vec<String>,
    /// Serve metrics, and the targets for Prometheus, over HTTP here
    #[arg(long, value_name = "ADDRESS")]
    metrics_listen: Option<Listen>,
}

const EXAMPLE: &str = "Example:\n  spline-agent --metrics-listen 10.0.0.1:9750";

fn main() -> ExitCode {
    exit_code("spline-agent", run(&environment::parse()))
}

fn run(flags: &Flags) -> anyhow::Result<()> {
    let overrides = |config: &mut Config| {
        override_list(&mut config.mds, &flags.mds);
        config.listen = flags.listen.or(config.listen);
        config.metrics_listen = flags.metrics_listen.map_or(config.metrics_listen, |flag| flag.0);
        path::expand("trust_dir", &mut config.trust_dir)
    };
    let Some(mut config) = flags.common.start("agent", overrides, Config::check)? else {
        return Ok(());
    };

    let stop = signals::Stop::install()?;
    config.mds = HostDir::new(&config.trust_dir).servers_or(config.mds);
    let dir = Some(config.trust_dir.clone());
    let trust = Trust::open(Settings { dir, ..Settings::default() })?;
    if trust.host().is_some_and(|host| host.prefix().is_some()) {
        let _announced =
            flags.common.announce("nothing: a host of a tenant or for mounts has none")?;
        return Ok(());
    }
    spline_trust::install(trust);

    let mut runtime = tokio::runtime::Builder::new_multi_thread();
    let runtime = runtime.worker_threads(1).enable_all().build()?;
    let mut registry = Registry::default();
    let scrapers = config.metrics_listen.map(metrics::listen).transpose()?;

    let agent = runtime.block_on(Agent::start(config, &mut registry))?;
    let serve = |socket| metrics::serve_with_targets(socket, registry, Some(agent.targets()));
    let _metrics = scrapers.map(serve).transpose()?;
    let _announced = flags.common.announce(&format!("an agent on {}", agent.address()))?;

    stop.wait();
    tracing::info!("stopping");
    runtime.block_on(agent.shutdown());
    runtime.shutdown_background();
    Ok(())
}
