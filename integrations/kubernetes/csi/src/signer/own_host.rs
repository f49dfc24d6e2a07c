//! The way of a signer into a cluster outside of Kubernetes, which lets only hosts connect.
//!
//! The signer is a host itself. It joins once with a token, and keeps its key in a Secret, because
//! its pod may move.

use crate::secret::SecretValue;
use anyhow::Context;
use kube::Client;
use spline_admin::MdsClient;
use spline_trust::{HostDir, Settings, Trust};
use std::io::Write;
use std::os::unix::fs::OpenOptionsExt;
use std::time::Duration;

/// Time between two checks whether the key was renewed. The old one works for another minute.
const SAVE_EVERY: Duration = Duration::from_secs(2);

/// Joins if necessary. `tokens` names the operator's Secret, and `key` the signer's own.
///
/// # Errors
/// What is wrong with the Secrets, or why the cluster does not let the signer in.
pub async fn connect(
    client: &Client,
    addresses: Vec<String>,
    dir: HostDir,
    tokens: &str,
    key: &str,
) -> anyhow::Result<MdsClient> {
    let token = SecretValue::new(client, tokens, "signer-token").parse().await?;
    let stored = SecretValue::new(client, key, "host.pem");
    let mut saved = stored.get().await?;

    // A key in the directory is the newer one: that outlives a restart of the container.
    let lock = dir.try_lock()?;
    if dir.load()?.is_none() {
        if let Some(text) = &saved {
            let mut file = std::fs::File::options();
            file.write(true).create(true).truncate(true).mode(0o600);
            file.open(dir.file())?.write_all(text.as_bytes())?;
        } else {
            let join_token = SecretValue::new(client, tokens, "join-token").parse().await?;
            let (addresses, key) = (addresses.join(","), dir.next_key()?);
            let joined = spline_admin::join::join(&addresses, &join_token, key).await;
            let remedy = || format!("can not join with the join-token of the Secret {tokens}");
            dir.store(&joined.with_context(remedy)?.credentials)?;
        }
    }
    drop(lock);

    let settings = Settings { dir: Some(dir.path().into()), ..Settings::default() };
    spline_trust::install(Trust::open(settings)?);
    tokio::spawn(async move {
        loop {
            let text = std::fs::read_to_string(dir.file()).ok();
            if let Some(text) = text.filter(|text| saved.as_ref() != Some(text)) {
                match stored.set(&text).await {
                    Ok(()) => saved = Some(text),
                    Err(error) => tracing::warn!(error = format!("{error:#}"), "key is not saved"),
                }
            }
            tokio::time::sleep(SAVE_EVERY).await;
        }
    });

    let mds = MdsClient::new(addresses);
    while let Err(error) = mds.follow_policy().await {
        tracing::warn!(%error, "can not reach the cluster, trying again");
        tokio::time::sleep(SAVE_EVERY).await;
    }
    Ok(mds.with_token(token))
}
