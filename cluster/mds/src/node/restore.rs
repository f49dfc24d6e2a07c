//! `spline-mds restore`: makes the data directory of a group of one, with a new history, from any
//! copy of the metadata.
//!
//! Only the tables are written. When the server starts on them, [`crate::ops::recovery`] brings
//! them up to date. A restore that is interrupted leaves nothing that serves, and can be repeated.
//! Must never know: raft, generated types.

pub(crate) mod catalogue_fetch;
mod keys;
pub(crate) mod owner;

use crate::clock::unix_ms;
use crate::config::Config;
use crate::node::data_dir::{self, UNFINISHED};
use crate::node::members;
use crate::ops::hosts::{keyring, policy};
use crate::storage::dump;
use crate::storage::tables::{ReadLock, Store, TABLES};
use anyhow::{Context, bail, ensure};
use catalogue_fetch::Gathering;
use futures_util::future::LocalBoxFuture;
use spline_atomic_file::{create_private, sync_directory};
use spline_metadata::MetaState;
use spline_types::Level;
use spline_types::ordered::set_of;
use std::fs::{self, File};
use std::io::ErrorKind;
use std::path::Path;
use std::time::Duration;
use tokio::net::{TcpListener, TcpStream};

/// What an interrupted restore or a new file system leaves in a directory that counts as empty.
const LEFT_OVER: [&str; 5] =
    [UNFINISHED, keyring::FILE, keyring::UNFINISHED, keys::SCRATCH, "lost+found"];
/// Longest wait for a connection to an old server. One that runs accepts sooner.
const CONNECT_LIMIT: Duration = Duration::from_secs(1);

/// Where the metadata comes from.
#[derive(Clone, Copy, Debug)]
pub enum Source<'a> {
    /// A file from `spline mds backup`, or a data directory of any build, which may be the
    /// configured one.
    Path(&'a Path),
    /// The data directory of a server that had all changes when the others were lost.
    UpToDate(&'a Path),
    /// The catalogue that chunkservers keep, and the server that they send it to.
    Chunkservers(CatalogueServer),
}

/// Serves the calls of chunkservers during a restore, until it is dropped.
pub(crate) type CatalogueServer =
    fn(TcpListener, Gathering) -> LocalBoxFuture<'static, anyhow::Result<()>>;

/// Restores to `config.data_dir`, which must be empty unless it is the source. `key` is a file
/// with the authority's key. Blocks while it reads and writes.
///
/// # Errors
/// If the source or that file can not be read, the source is in use, `data_dir` has other files, or
/// the old group still works. Nothing has changed then.
pub fn restore_with_key<'a>(
    source: Source<'a>,
    key: Option<&'a Path>,
    config: &'a Config,
) -> LocalBoxFuture<'a, anyhow::Result<()>> {
    // Boxed for the same reason as `Mds::start`.
    Box::pin(restore_from(source, key, config))
}

async fn restore_from(
    source: Source<'_>,
    key: Option<&Path>,
    config: &Config,
) -> anyhow::Result<()> {
    let (source, is_up_to_date) = match source {
        Source::UpToDate(path) => {
            ensure!(path.is_dir(), "only a data_dir can be up to date: path={}", path.display());
            (Source::Path(path), true)
        }
        other => (other, false),
    };
    let dir = &config.data_dir;
    fs::create_dir_all(dir).with_context(|| {
        format!("can not create the data directory: data_dir={}", dir.display())
    })?;
    let _alone = data_dir::lock(dir)?;

    let is_in_place = match source {
        Source::Path(path) | Source::UpToDate(path) => {
            path.canonicalize().ok() == Some(dir.canonicalize()?)
        }
        Source::Chunkservers(_) => false,
    };
    let mut others = fs::read_dir(dir)?
        .flatten()
        .filter(|entry| LEFT_OVER.iter().all(|name| entry.file_name() != *name));
    ensure!(
        is_in_place || others.next().is_none(),
        "data_dir has something already, move it away first: path={}",
        dir.display()
    );
    let unfinished = dir.join(UNFINISHED);

    let keys = keys::read(source, key, dir)?;
    let mut own = spline_trust::current().dir().and_then(policy::load);

    // The lock keeps a server from starting on the old tables meanwhile.
    let (mut state, _lock) = match source {
        Source::Path(path) if path.is_dir() => {
            read_dir(path, &unfinished).map(|(state, lock)| (state, Some(lock)))?
        }
        Source::Path(path) | Source::UpToDate(path) => {
            let read = fs::read(path).and_then(|bytes| dump::read(&bytes));
            (read.with_context(|| format!("can not restore path={}", path.display()))?.0, None)
        }
        Source::Chunkservers(server) => {
            let listener = TcpListener::bind(config.listen).await.with_context(|| {
                format!(
                    "can not listen for chunkservers; is the metadata server stopped: listen={}",
                    config.listen
                )
            })?;
            keys::certify_process(&keys, &Default::default(), config)?;
            if let Some(own) = &own {
                spline_trust::current().apply(own.clone())?;
            }
            let state = catalogue_fetch::gather(listener, server).await?;
            // Without any catalogue, the authorities are those that the chunkservers have just
            // accepted.
            own = own.or_else(|| keys::first_policy(state.cluster()));
            (state, None)
        }
    };
    state.format_level().ensure_known().map_err(anyhow::Error::msg)?;
    state.restore_hosts(own.as_ref(), unix_ms())?;
    if state.register().exists() && spline_trust::current().dir().is_some() {
        keys::certify_process(&keys, state.register(), config)?;
        spline_trust::current().apply(policy::of(&state))?;
        if state.register().newest().is_some_and(|newest| !keys.contains_key(&newest)) {
            tracing::warn!(
                "the authority's key is missing, so no host can join or renew: copy a backup's \
                 key file to authority.key in data_dir, or start the server and run spline \
                 authority replace"
            );
        }
    }

    require_dead(&state, config).await?;
    if !keys.is_empty() {
        keyring::write(dir, &keys).with_context(|| {
            format!("can not write the authority's key: data_dir={}", dir.display())
        })?;
    }

    if state.format_level() < Level::MANAGED {
        tracing::warn!(
            "the copy is from before the cluster was upgraded: the previous build can not start \
             on the restored data_dir, and no volume opens until the chunkservers run this build"
        );
    }
    state.forget_members();
    if is_up_to_date {
        state.begin_recovery_up_to_date(unix_ms());
    } else {
        state.begin_recovery(unix_ms());
    }
    install(&state, dir).with_context(|| {
        format!("can not write the tables, repeat the restore: data_dir={}", dir.display())
    })
}

/// Reads the tables of a data directory. Works on a copy, because opening them writes.
fn read_dir(from: &Path, copy: &Path) -> anyhow::Result<(MetaState, ReadLock)> {
    let path = from.display();
    let mut tables = File::open(from.join(TABLES))
        .with_context(|| format!("not a copy of a metadata server's data_dir: path={path}"))?;
    let Some(lock) = ReadLock::take(tables.try_clone()?) else {
        bail!("a metadata server runs on this directory, stop it first: path={path}");
    };

    let copied = create_private(copy).and_then(|mut to| std::io::copy(&mut tables, &mut to));
    let loaded = copied.and_then(|_| Store::open(copy)?.load());
    remove(copy)?;
    Ok((loaded.with_context(|| format!("can not restore path={path}"))?.state, lock))
}

/// Refuses while the old group can still decide: two groups would both hand out sessions.
async fn require_dead(state: &MetaState, config: &Config) -> anyhow::Result<()> {
    ensure!(
        !state.cluster().is_empty(),
        "this copy belongs to no cluster yet, take another one, or use --from-chunkservers"
    );

    let servers = &state.members().servers;
    let known = servers.values().map(|member| member.address).chain([config.listen]);
    let addresses: Vec<_> =
        known.map(|address| address.to_string()).chain(config.join.iter().cloned()).collect();
    let peer_infos = members::answering(&addresses, state.cluster()).await;

    let mut running = set_of(peer_infos.iter().map(|peer_info| peer_info.address.to_string()));
    // A closed cluster gives no peer info to a host that it does not know. Then a port that is open
    // must count.
    for address in
        servers.values().map(|member| member.address).filter(|address| !address.ip().is_loopback())
    {
        if let Ok(Ok(_)) = tokio::time::timeout(CONNECT_LIMIT, TcpStream::connect(address)).await {
            running.insert(address.to_string());
        }
    }
    // The group may have changed since the copy was made, so a leader counts as a majority.
    ensure!(
        2 * running.len() <= servers.len() && peer_infos.iter().all(|peer_info| !peer_info.leads),
        "metadata servers of this cluster still answer, and may have a quorum: to add this \
         server to them, move data_dir away and set join; to restore nevertheless, stop them \
         first: servers={}",
        Vec::from_iter(running).join(",")
    );
    // A server of an older build has no peer info.
    let is_taken = TcpListener::bind(config.listen)
        .await
        .is_err_and(|error| error.kind() == ErrorKind::AddrInUse);

    ensure!(
        !is_taken,
        "a server runs at this one's address, stop it first: listen={}",
        config.listen
    );
    Ok(())
}

/// Replaces the content of `dir`. The old tables go last: without their log they do not serve, but
/// can be restored again.
fn install(state: &MetaState, dir: &Path) -> std::io::Result<()> {
    let (unfinished, log) = (dir.join(UNFINISHED), dir.join("raft"));
    remove(&unfinished)?;
    Store::open(&unfinished)?.replace(state, None)?;
    if log.is_dir() {
        // The directory itself may be a mount point.
        fs::read_dir(&log)?
            .flatten()
            .filter(|entry| entry.path().is_file())
            .try_for_each(|entry| remove(&entry.path()))?;
        sync_directory(&log)?;
    }
    remove(&dir.join(super::identity::FILE))?;
    sync_directory(dir)?;
    fs::rename(&unfinished, dir.join(TABLES))?;
    sync_directory(dir)
}

fn remove(file: &Path) -> std::io::Result<()> {
    fs::remove_file(file)
        .or_else(|error| if error.kind() == ErrorKind::NotFound { Ok(()) } else { Err(error) })
}
