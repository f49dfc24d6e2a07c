//! `spline-gateway`: reads flags and config, then runs a [`Gateway`] until a signal.

use anyhow::Context;
use clap::Parser;
use spline_gateway::{Config, Gateway, Launch, Predecessor};
use spline_process::config::address::{self, Listen};
use spline_process::config::path;
use spline_process::flags::{exit_code, override_list, override_with};
use spline_process::{CommonFlags, allocator, environment, metrics, signals};
use spline_trust::{HostDir, Trust};
use std::path::PathBuf;
use std::process::ExitCode;

/// Serves this host's volumes to nebd, from the cluster or from local files
#[derive(Parser)]
#[command(
    name = "spline-gateway",
    version = spline_process::build!().text(),
    after_help = "Example:\n  \
                  spline-gateway --link-socket /run/spline/gateway.sock --mds 10.0.0.1:6700 --mds \
                  10.0.0.2:6700\n  \
                  spline-gateway --file-root /srv/images --mds ''"
)]
struct Flags {
    #[command(flatten)]
    common: CommonFlags,
    /// Id of this gateway; keep it, so that a restarted gateway takes over its own sessions
    #[arg(long)]
    id: Option<String>,
    /// Unix socket to which nebd connects
    #[arg(long, value_name = "PATH")]
    link_socket: Option<PathBuf>,
    /// TCP address of the administration service; '' for none
    #[arg(long, value_name = "ADDRESS")]
    admin_listen: Option<Listen>,
    /// TCP address of the metrics page; '' for none
    #[arg(long, value_name = "ADDRESS")]
    metrics_listen: Option<Listen>,
    /// Address of a metadata server; may be given several times; '' to serve only files
    #[arg(long, value_name = "HOST:PORT", value_delimiter = ',', value_parser = server_or_none)]
    mds: Vec<String>,
    /// Directory below which file:/abs/path volumes may be; may be given several times
    #[arg(long, value_name = "DIR")]
    file_root: Vec<PathBuf>,
}

fn server_or_none(text: &str) -> Result<String, String> {
    if text.is_empty() { Ok(String::new()) } else { address::server(text) }
}

impl Flags {
    fn apply(&self, config: &mut Config) {
        override_with(&mut config.id, &self.id);
        override_with(&mut config.link_socket, &self.link_socket);
        config.admin_listen =
            self.admin_listen.map_or(config.admin_listen, |Listen(address)| address);
        config.metrics_listen =
            self.metrics_listen.map_or(config.metrics_listen, |Listen(address)| address);
        if !self.mds.is_empty() {
            config.mds = self.mds.iter().filter(|address| !address.is_empty()).cloned().collect();
        }
        override_list(&mut config.file_roots, &self.file_root);
    }
}

fn main() -> ExitCode {
    exit_code("spline-gateway", run(&environment::parse()))
}

fn run(flags: &Flags) -> anyhow::Result<()> {
    let overrides = |config: &mut Config| {
        flags.apply(config);
        path::expand_socket("link_socket", &mut config.link_socket)?;
        path::expand_socket_or_none("admin_socket", &mut config.admin_socket)?;
        path::expand("trust_dir", &mut config.trust_dir)?;
        config.mds = HostDir::new(&config.trust_dir).servers_or(std::mem::take(&mut config.mds));
        config.file_roots.iter_mut().try_for_each(|root| path::expand("file_roots", root))
    };
    let check = |config: &Config| config.check().map_err(anyhow::Error::msg);
    let Some(config) = flags.common.start("spline-gateway", overrides, check)? else {
        return Ok(());
    };

    // First of all, because relative paths and the descriptor of the channel may change later.
    let launch =
        Launch::of_this_process().context("can not find out how this process was started")?;
    let predecessor = Predecessor::of_environment()?;

    allocator::keep_freed();
    let stop = signals::Stop::install().context("can not install signal handlers")?;
    let runtime = tokio::runtime::Builder::new_multi_thread().enable_all().build()?;

    let mut registry = prometheus_client::registry::Registry::default();
    let trust = Trust::open(config.trust())?;
    trust.register(&mut registry);
    spline_carrier::metrics::register(&mut registry);
    spline_trust::install(trust);

    let (gateway, page) = runtime.block_on(async {
        match predecessor {
            Some(predecessor) => {
                Gateway::receive_handover(config, launch, predecessor, &mut registry).await
            }
            None => Gateway::start_as_process(config, launch, &mut registry).await,
        }
    })?;
    let admits = |from, token: Option<&str>| spline_trust::current().admit_scraper(from, token);
    let page =
        page.map(|socket| metrics::serve_to_scrapers(socket, registry, admits)).transpose()?;
    let announced =
        flags.common.announce(&format!("links at {}", gateway.link_path().display()))?;

    let stop = stop.into_socket()?;
    let replaced: Option<bool> = runtime.block_on(async {
        let stop = tokio::net::UnixStream::from_std(stop)?;
        tokio::select! {
            told = stop.readable() => {
                told?;
                Ok(gateway.stops().await)
            }
            replaced = gateway.replaced() => Ok::<_, std::io::Error>(Some(replaced)),
        }
    })?;
    if let Some(replaced) = replaced {
        announced.pass_on();
        // Exits at once, without cleaning up: the sockets and sessions belong to another process
        // now, and closing them here would close them there.
        std::process::exit(i32::from(!replaced));
    }

    drop(announced);
    runtime.block_on(gateway.shutdown());
    drop(page);
    Ok(())
}
