//! `spline console`

use crate::flags::value;
use crate::mds_connection::Caller;
use crate::setup::services;
use crate::ui::output::Output;
use anyhow::Context;
use serde::Serialize;
use spline_admin::MdsClient;
use spline_process::config;
use std::net::{Ipv4Addr, TcpStream};
use std::time::Duration;

/// Longest wait for a server on loopback to accept.
const PROBE_LIMIT: Duration = Duration::from_secs(1);

/// Which console, and for how long the link works.
#[derive(clap::Args, Debug)]
pub(crate) struct Console {
    /// Where the browser finds spline-api (default: as this host's api.toml says)
    #[arg(long, env = "SPLINE_API", value_parser = url)]
    url: Option<String>,
    /// How long the link waits for its use, an hour at most
    #[arg(long, value_name = "DURATION", default_value = "1min", value_parser = value::seconds)]
    valid: u32,
}

/// A link that logs a browser in.
#[derive(Serialize)]
pub(crate) struct Link {
    pub(crate) url: String,
    role: String,
    expires_unix_ms: Option<u64>,
}

fn url(text: &str) -> Result<String, &'static str> {
    match text.split_once("://") {
        Some(("http" | "https", rest)) if !rest.is_empty() => Ok(text.trim_end_matches('/').into()),
        _ => Err("write it as a browser does, such as https://host1:6780"),
    }
}

/// Makes a link to the console at `base`.
pub(crate) async fn link(client: &MdsClient, base: &str, seconds: u32) -> anyhow::Result<Link> {
    let made = client.link(seconds).await?;
    // Browsers do not send what follows the #, so no log has the code.
    let url = format!("{base}/#code={}", made.secret.reveal());
    Ok(Link { url, role: made.token.role, expires_unix_ms: made.token.expires_unix_ms })
}

/// Prints a link that works once.
///
/// # Errors
/// What the metadata server says, or that it does not answer.
pub(crate) async fn run(args: Console, caller: &Caller) -> anyhow::Result<()> {
    let output = caller.output;
    let base = args.url.map_or_else(|| of_this_host(output), Ok)?;
    let link = link(&caller.connect().await?, &base, args.valid).await?;

    if !output.json {
        eprintln!("This link logs in as {}. It works once, within {} s:", link.role, args.valid);
    }
    output.print(&link, |link| link.url.clone())
}

fn of_this_host(output: Output) -> anyhow::Result<String> {
    let path = services::config_of("api");
    let config: spline_api::Config = config::load(Some(&*path).filter(|path| path.exists()))
        .context("can not tell where the console is, give --url")?;

    let mut address = config.listen;
    if address.ip().is_unspecified() {
        address.set_ip(Ipv4Addr::LOCALHOST.into());
    }
    if TcpStream::connect_timeout(&address, PROBE_LIMIT).is_err() {
        output.warn(&format!(
            "nobody listens at {address}; run sudo systemctl enable --now {}, or give --url",
            services::API
        ));
    } else if config.listen.ip().is_loopback() && !output.json {
        let port = address.port();
        eprintln!(
            "For a browser on another machine, first run there: ssh -L {port}:{address} THIS-HOST"
        );
    }
    Ok(config.url())
}
