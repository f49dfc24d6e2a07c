//! `spline key …`
//!
//! Secrets stay in this process: the metadata server gets public keys and wrapped ones.

use crate::flags::KeyDirFlag;
use crate::mds_connection::Caller;
use crate::ui::exit_status::Refusal;
use crate::ui::output::{counted, table};
use anyhow::Context;
use serde_json::json;
use spline_admin::keys::Key;
use spline_admin::{Error, MdsClient};
use spline_keys::{KeyDir, KeyError, KeyName, WrappedKey};

/// Commands on wrapping keys.
#[derive(clap::Subcommand, Debug)]
pub(crate) enum KeyCommand {
    /// Tell the cluster of a wrapping key of this host. If the host has none of this name, a random
    /// one is written to NAME.key. The cluster's first key becomes the current one
    #[command(after_help = "Example:\n  sudo spline key add main")]
    Add {
        /// The key's name
        name: KeyName,
        /// Also a key that anybody can guess
        #[arg(long)]
        force: bool,
        #[command(flatten)]
        dir: KeyDirFlag,
    },
    /// List the cluster's wrapping keys
    #[command(after_help = "Example:\n  spline key ls")]
    Ls,
    /// Make a key the current one, and wrap the keys of all volumes with it. No data is touched.
    /// Refused until every gateway can load the key. Backups keep the key that they have. A
    /// tenant's key wraps only that tenant's volumes, and no other key does
    #[command(after_help = "Example:\n  sudo spline key rotate second")]
    Rotate {
        /// The key, which was added before
        name: KeyName,
        /// Also if gateways lack the key. They can not open encrypted volumes afterwards
        #[arg(long)]
        force: bool,
        #[command(flatten)]
        dir: KeyDirFlag,
    },
    /// Make the cluster forget a key that no volume and no backup needs. Its files stay
    #[command(after_help = "Example:\n  spline key rm main")]
    Rm {
        /// The key
        name: KeyName,
    },
}

/// Executes one command on keys.
///
/// # Errors
/// What the metadata server says, or why a key can not be read.
pub(crate) async fn run(command: KeyCommand, caller: &Caller) -> anyhow::Result<()> {
    let (client, output) = (caller.connect().await?, caller.output);
    match command {
        KeyCommand::Ls => output.print(&client.keys().await?, |keys| list(keys)),
        KeyCommand::Add { name, force, dir } => {
            let dir = KeyDir::new(dir.key_dir);
            let file = add(&client, &dir, &name, force).await?.then(|| dir.file(&name));
            let key = named(&client, &name).await?;
            let json =
                json!({"name": key.name, "id": key.id, "current": key.current, "file": file});
            output.print(&json, |_| match &file {
                Some(file) => format!(
                    "made the key {name}. Copy {} to each host with a gateway, and keep a copy \
                     elsewhere: without it, volumes and their backups are lost. The host of a \
                     tenant gets only that tenant's keys",
                    file.display()
                ),
                None => format!("the cluster knows the key {name}: id={}", key.id),
            })
        }
        KeyCommand::Rotate { name, force, dir } => {
            rotate(&client, &KeyDir::new(dir.key_dir), &name, force).await?;
            let key = named(&client, &name).await?;
            output.print(&key, |key| {
                format!(
                    "{name} wraps all volume keys{}: {}",
                    if key.tenant.is_empty() {
                        String::new()
                    } else {
                        format!(" of {}", key.tenant)
                    },
                    counted(key.volumes, "encrypted volume")
                )
            })
        }
        KeyCommand::Rm { name } => {
            let existed = client.remove_key(&name).await?;
            let text = if existed { "is removed; its files stay" } else { "does not exist" };
            let json = json!({"name": name.to_string(), "existed": existed});
            output.print(&json, |_| format!("key {name} {text}"))
        }
    }
}

/// Adds a key to the cluster. Returns whether it was made for that.
pub(crate) async fn add(
    client: &MdsClient,
    dir: &KeyDir,
    name: &KeyName,
    force: bool,
) -> anyhow::Result<bool> {
    let is_known = client.keys().await?.iter().any(|key| key.name == name.to_string());
    let is_new = !is_known && matches!(dir.load(name).await, Err(KeyError::Missing { .. }));
    if is_new {
        let failed = || format!("can not write the key: path={}", dir.file(name).display());
        dir.create(name).with_context(failed)?;
    }

    let key = dir.load(name).await?;
    anyhow::ensure!(
        is_known || force || !key.is_weak(),
        "the key is one repeated byte, which anybody can guess; make one with openssl rand -hex \
         32 under another name, or add --force if backups need this one: key={name}"
    );
    let added = client.add_key(name, key.public()).await;
    // The file is the only copy, so it stays unless the cluster is known to lack the key.
    if is_new
        && matches!(added, Err(Error::Refused { .. }))
        && client.keys().await.is_ok_and(|all| all.iter().all(|it| it.name != name.to_string()))
    {
        let _ = std::fs::remove_file(dir.file(name));
    }
    added?;
    Ok(is_new)
}

/// May be interrupted and repeated: each volume has one of the two keys at any time.
async fn rotate(
    client: &MdsClient,
    dir: &KeyDir,
    name: &KeyName,
    force: bool,
) -> anyhow::Result<()> {
    let public = named(client, name).await?.public;
    // Nothing is wrapped for a key whose secret may be lost.
    dir.load_as(name, public.id()).await?;

    let mut rewrapped = Vec::new();
    loop {
        let left = client.rotate_key(name, &std::mem::take(&mut rewrapped), force).await?;
        if left.is_empty() {
            return Ok(());
        }
        for old in &left {
            let key = dir.unlock(old).await.context("some volumes keep their old key")?;
            rewrapped.push(WrappedKey::wrap(&key, name, public)?);
        }
    }
}

async fn named(client: &MdsClient, name: &KeyName) -> anyhow::Result<Key> {
    let found = client.keys().await?.into_iter().find(|key| key.name == name.to_string());
    let missing =
        || Refusal::NotFound(format!("no such key, run spline key add first: key={name}"));
    Ok(found.ok_or_else(missing)?)
}

fn list(keys: &[Key]) -> String {
    let row = |key: &Key| {
        let current = match (key.current, key.tenant.as_str()) {
            (true, "") => "yes".to_owned(),
            (true, tenant) => format!("for {tenant}"),
            (false, _) => "no".to_owned(),
        };
        let missing_on =
            if key.missing_on.is_empty() { "-".into() } else { key.missing_on.join(",") };
        vec![key.name.clone(), key.id.clone(), current, key.volumes.to_string(), missing_on]
    };
    table(&["key", "id", "current", "volumes", "missing on"], &[3], keys.iter().map(row))
}
