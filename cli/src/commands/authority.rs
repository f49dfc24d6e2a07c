//! `spline authority …`
//!
//! Called by `main`. Must not know generated types or any key.

use crate::commands::host::until_done;
use crate::flags::value;
use crate::mds_connection::Caller;
use crate::ui::output::{list, pairs, utc};
use anyhow::ensure;
use spline_admin::hosts::Authority;
use spline_admin::states::ReplacementPhase;

/// Commands on the authority.
#[derive(Debug, clap::Subcommand)]
pub(crate) enum AuthorityCommand {
    /// Show its fingerprint, who lacks its key, and how far a replacement is
    #[command(after_help = "Example:\n  spline authority show")]
    Show,
    /// Replace it because its key is stolen or lost, while guests run. Every host gets a new
    /// certificate
    #[command(after_help = "Example:\n  spline authority replace --wait 5min")]
    Replace {
        /// Wait until no host trusts the old one, at most for this time; then fail, and say who is
        /// missing
        #[arg(long, value_name = "DURATION", value_parser = value::seconds)]
        wait: Option<u32>,
    },
}

/// Executes one command on the authority.
///
/// # Errors
/// The metadata server's error, or that it does not answer.
pub(crate) async fn run(command: AuthorityCommand, caller: &Caller) -> anyhow::Result<()> {
    let (client, output) = (caller.connect().await?, caller.output);
    let authority = match command {
        AuthorityCommand::Show => client.authority().await?,
        AuthorityCommand::Replace { wait: None } => client.replace_authority().await?,
        AuthorityCommand::Replace { wait: Some(seconds) } => {
            client.replace_authority().await?;
            until_done(seconds, async || {
                let now = client.authority().await?;
                ensure!(
                    now.phase.is_none(),
                    "start a server on each missing host, or remove it with spline host rm: \
                     hosts={}",
                    list(&now.waits_for)
                );
                Ok(now)
            })
            .await?
        }
    };
    output.print(&authority, describe)
}

fn describe(authority: &Authority) -> String {
    let key = match (authority.has_key, list(&authority.key_missing)) {
        (false, _) => "missing on the leader: no host can join or renew".into(),
        _ if authority.key_missing.is_empty() => "on every metadata server".into(),
        (true, servers) => format!("missing on {servers}"),
    };
    let mut rows = vec![
        ("fingerprint", authority.fingerprint.clone()),
        ("created", authority.created_unix_ms.map_or_else(|| "-".into(), utc)),
        ("key", key),
    ];
    if let Some(phase) = &authority.phase {
        let step = match phase {
            ReplacementPhase::Trusting => "step 1 of 3, hosts learn the new authority",
            ReplacementPhase::Renewing => "step 2 of 3, hosts get new certificates",
            ReplacementPhase::Dropping => "step 3 of 3, hosts forget the old authority",
            ReplacementPhase::Other(word) => word,
        };
        rows.extend([
            ("replacement", step.into()),
            ("trusted", list(&authority.trusted)),
            ("waits for", list(&authority.waits_for)),
        ]);
    }
    pairs(&rows)
}
