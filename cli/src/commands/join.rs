//! `spline join`
//!
//! Called by `main`. All that can fail on this host is tried before the token is used. The new key
//! is on disk by then, so a join that is interrupted can be repeated. Must not know generated
//! types.

use crate::ui::output::{Output, WrongUsage, list};
use anyhow::{Context, anyhow, bail};
use spline_trust::{HostDir, HostLock, Token, TrustError};
use std::io::ErrorKind;
use std::path::Path;
use std::time::{Duration, Instant};

/// Longest wait for a server of this host that renews the key, which takes one call.
const LOCK_LIMIT: Duration = Duration::from_secs(15);
/// Time between two attempts to get the lock.
const LOCK_EVERY: Duration = Duration::from_millis(50);

/// Which cluster to join.
#[derive(Debug, clap::Args)]
pub(crate) struct Join {
    /// A metadata server as HOST:PORT, or several, separated by commas. Host names are kept, and
    /// looked up again later
    address: String,
    /// The token, or - to read it from standard input
    token: String,
    /// Replace the certificate that this host has: after `host rm`, for other roles, or for another
    /// cluster
    // Scripts may append it to a line of `host add` that has it.
    #[arg(long, overrides_with = "again")]
    again: bool,
}

/// Gets a certificate, and keeps it and the addresses of the metadata servers in `trust_dir`.
///
/// # Errors
/// What is wrong with the token, the address or the directory. An earlier certificate then stays.
pub(crate) async fn run(args: Join, trust_dir: &Path, output: Output) -> anyhow::Result<()> {
    let token = read_token(args.token)?;
    let dir = HostDir::new(trust_dir);
    let _lock = lock(&dir).await?;

    if !args.again
        && let Some(had) = dir.load().map_err(with_remedy)?
    {
        let which = if had.issuer() == token.authority {
            "this cluster"
        } else {
            "under another authority"
        };
        bail!(
            "this host has joined {which} already, as {}; to replace its certificate, repeat with \
             --again",
            had.host().name
        );
    }

    let key = dir.next_key().map_err(with_remedy)?;
    let joined = spline_admin::join::join(&args.address, &token, key).await?;

    // The certificate comes last, because it marks the join as done.
    let again = "the join is not finished, repeat it with the same token";
    dir.set_servers(&joined.servers).context(again)?;
    dir.store(&joined.credentials).context(again)?;

    let host = joined.credentials.host();
    let answer = serde_json::json!({
        "host": host.name,
        "roles": host.roles,
        "generation": host.generation,
        "cluster_id": joined.cluster,
        "mds": joined.servers,
    });
    output.print(&answer, |_| {
        format!(
            "this host has joined cluster {} as {} ({})",
            joined.cluster,
            host.name,
            list(&Vec::from_iter(&host.roles))
        )
    })
}

/// Not left to clap, whose error would repeat the secret.
fn read_token(mut text: String) -> anyhow::Result<Token> {
    if text == "-" {
        text = spline_process::text_decoder::first_line(std::io::stdin().lock())
            .context("can not read the token from standard input")?;
    }
    text.parse().map_err(|error: TrustError| WrongUsage(error.to_string()).into())
}

async fn lock(dir: &HostDir) -> anyhow::Result<HostLock> {
    let begun = Instant::now();
    while begun.elapsed() < LOCK_LIMIT {
        if let Some(lock) = dir.try_lock().map_err(with_remedy)? {
            return Ok(lock);
        }
        tokio::time::sleep(LOCK_EVERY).await;
    }
    bail!(
        "another process joins or renews this host's key, try again: trust_dir={}",
        dir.path().display()
    )
}

fn with_remedy(error: TrustError) -> anyhow::Error {
    match &error {
        TrustError::File { error, path } if error.kind() == ErrorKind::PermissionDenied => {
            anyhow!(
                "this user may not write the host's key, use sudo; the token is still unused: \
                 path={}",
                path.display()
            )
        }
        _ => error.into(),
    }
}
