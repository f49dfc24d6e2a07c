//! `spline cluster close` and `spline cluster open`.
//!
//! Called by [`super::run`]. Must not know generated types.

use crate::flags::value;
use crate::mds_connection::Caller;
use crate::ui::output::{Output, list, utc};
use spline_admin::hosts::{PlainTextPolicy, PolicyChange};

/// Commands that say who may connect without a certificate.
#[derive(Debug, clap::Subcommand)]
pub(crate) enum Command {
    /// Let only hosts that have joined connect. Refused, with names, if anybody has needed plain
    /// text in the last ten minutes
    #[command(after_help = "Example:\n  spline cluster close")]
    Close {
        /// Close it nevertheless. Hosts that have not joined are cut off, and their guests wait
        #[arg(long)]
        force: bool,
    },
    /// Let other hosts connect in plain text. Anybody there may then read, change and delete every
    /// volume
    #[command(after_help = "Example:\n  spline cluster open --for 1h 10.0.0.0/24")]
    Open {
        /// Networks or addresses, in place of those that are allowed now (default: all)
        #[arg(value_name = "NETWORK")]
        networks: Vec<String>,
        /// Close it again after this time (default: never)
        #[arg(long = "for", value_name = "DURATION", value_parser = some_seconds)]
        seconds: Option<u32>,
    },
}

/// To the server, 0 would mean for ever.
fn some_seconds(text: &str) -> Result<u32, String> {
    Some(value::seconds(text)?)
        .filter(|seconds| *seconds > 0)
        .ok_or_else(|| "give a second or more, or use spline cluster close".into())
}

pub(super) async fn run(command: Command, caller: &Caller) -> anyhow::Result<()> {
    let (client, output) = (caller.connect().await?, caller.output);
    let plain = match command {
        Command::Close { force } => client.close_cluster(force).await?,
        Command::Open { networks, seconds } => client.open_cluster(networks, seconds).await?,
    };
    print_change(&plain, describe, output)
}

/// Prints a change of the policy, and warns of servers that may not know it.
pub(crate) fn print_change<T: serde::Serialize>(
    change: &PolicyChange<T>,
    human: impl FnOnce(&T) -> String,
    output: Output,
) -> anyhow::Result<()> {
    if !change.unconfirmed.is_empty() {
        output.warn(&format!(
            "not confirmed by {}: a server that runs follows the old rules until it reaches a \
             metadata server; check it, or stop it",
            list(&change.unconfirmed)
        ));
    }
    output.print(change, |change| human(&change.now))
}

pub(crate) fn describe(plain: &PlainTextPolicy) -> String {
    if plain.closed {
        return "the cluster is closed: only hosts that have joined can connect".into();
    }
    let end = plain.until_unix_ms.map_or_else(|| "`spline cluster close`".into(), utc);
    format!(
        "the cluster is open until {end}: anybody in {} may do everything",
        list(&plain.networks)
    )
}
