//! The directory of `spline dev`: its lock, its paths, and the ports that it remembers.
//!
//! Called by `dev`. Invariant: one process per directory, by a lock that dies with the process.

use super::exports;
use crate::exports::nebd::files::SOCKET_PATH_BYTES_MAX;
use anyhow::{Context, bail, ensure};
use rustix::fs::{FlockOperation, flock};
use rustix::net::{self, AddressFamily, SocketFlags, SocketType, sockopt};
use serde::{Deserialize, Serialize};
use spline_atomic_file::links;
use spline_atomic_file::{Options, replace};
use std::fs::File;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::os::fd::OwnedFd;
use std::os::unix::fs::FileTypeExt;
use std::path::{Path, PathBuf};

/// Number of chunkservers, each in a zone of its own.
pub(crate) const CHUNKSERVERS: usize = 3;
/// Format of the state file. 1: addresses and the last check.
const STATE_VERSION: u32 = 1;
const ANY_PORT: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::LOCALHOST), 0);
const STATE_FILE: &str = "state.json";
const GATEWAY_SOCKET: &str = "gateway.sock";
/// The gateway's file with the id of its cluster, beside its socket.
const GATEWAY_CLUSTER: &str = "gateway.sock.cluster";
const RUNTIME_DIR: &str = "run";
const DEV_LOG: &str = "dev.log";
/// Directory of the metadata server's data.
pub(crate) const MDS: &str = "mds";
/// Directories of the chunkservers' data, without their numbers.
const CHUNKSERVER: &str = "chunkserver";

/// The settings that every start uses again.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct State {
    /// See [`STATE_VERSION`].
    pub(crate) version: u32,
    /// Where the metadata server listens.
    pub(crate) mds: SocketAddr,
    /// Where the chunkservers listen.
    pub(crate) chunkservers: [SocketAddr; CHUNKSERVERS],
    /// Where the gateway's administration listens.
    pub(crate) gateway: SocketAddr,
    /// Where the metrics of all parts are served: metadata server, chunkservers, gateway.
    pub(crate) metrics: [SocketAddr; CHUNKSERVERS + 2],
    /// Seed of the data that the last check left on its volume, or, before the first check has
    /// ended, when that volume was created. Both are milliseconds since 1970.
    pub(crate) checked: Option<u64>,
}

/// The locked directory.
#[derive(Debug)]
pub(crate) struct DevDir {
    root: PathBuf,
    state: State,
    lock: File,
    /// Without them, another program could get a port before its part listens.
    _ports: Vec<OwnedFd>,
}

impl DevDir {
    /// Opens the directory, or creates it. With `fresh`, first removes the data of earlier runs.
    ///
    /// # Errors
    /// If another process uses the directory, if it does not belong to `spline dev`, was written by
    /// a newer version, or lacks data.
    pub(crate) fn open(root: &Path, fresh: bool) -> anyhow::Result<Self> {
        let shown = root.display();
        std::fs::create_dir_all(root)
            .with_context(|| format!("can not create the directory: dir={shown}"))?;
        let root = root.canonicalize()?;

        let longest = root.join(GATEWAY_SOCKET).as_os_str().len();
        ensure!(
            longest <= SOCKET_PATH_BYTES_MAX,
            "path is too long for the unix sockets in it, choose a shorter --dir: dir={} bytes={} \
             limit={}",
            root.display(),
            root.as_os_str().len(),
            SOCKET_PATH_BYTES_MAX - (longest - root.as_os_str().len())
        );

        let is_ours = is_ours(&root);
        let is_empty = std::fs::read_dir(&root)?.flatten().all(|entry| entry.file_name() == "lock");
        ensure!(
            is_ours || is_empty,
            "directory contains other files, choose another with --dir, or delete it if it is \
             left from spline dev: dir={shown}"
        );

        let lock = links::create(&root.join("lock"))?;
        if flock(&lock, FlockOperation::NonBlockingLockExclusive).is_err() {
            bail!(
                "another spline dev runs in this directory, stop it or choose another with --dir: \
                 dir={shown}"
            );
        }

        if fresh {
            empty(&root)?;
        }
        let mut state = match std::fs::read_to_string(root.join(STATE_FILE)) {
            Ok(text) => State::parse(&text).with_context(|| {
                format!(
                    "state file can not be used, start again without the old data with --fresh: \
                     dir={shown}"
                )
            })?,
            Err(_) => State::new(),
        };
        ensure_whole(&root)?;

        let _ports = state.reserve_ports()?;
        let dir = Self { root, state, lock, _ports };
        write_state(&dir.root, &dir.state)?;
        std::fs::create_dir_all(dir.runtime_dir())?;
        Ok(dir)
    }

    /// The remembered settings.
    pub(crate) fn state(&self) -> &State {
        &self.state
    }

    /// Remembers the seed of the data that a check has left.
    ///
    /// # Errors
    /// If the state file can not be written.
    pub(crate) fn remember_check(&self, seed: u64) -> anyhow::Result<()> {
        write_state(&self.root, &State { checked: Some(seed), ..self.state.clone() })
    }

    /// The directory itself, absolute.
    pub(crate) fn root(&self) -> &Path {
        &self.root
    }

    /// Directory of a chunkserver's data. Chunkservers are numbered from 1.
    pub(crate) fn chunkserver(number: usize) -> String {
        format!("{CHUNKSERVER}{number}")
    }

    /// Directory of one part's data; created if it does not exist.
    ///
    /// # Errors
    /// If the directory can not be created.
    pub(crate) fn data(&self, part: &str) -> anyhow::Result<PathBuf> {
        let path = self.root.join(part);
        std::fs::create_dir_all(&path)
            .with_context(|| format!("can not create the directory: dir={}", path.display()))?;
        Ok(path)
    }

    /// Link socket of the gateway. No socket here has a longer name.
    pub(crate) fn gateway_socket(&self) -> PathBuf {
        self.root.join(GATEWAY_SOCKET)
    }

    /// Settings of the worker, if the user has written some, such as the keys of a store.
    pub(crate) fn worker_config(&self) -> Option<PathBuf> {
        Some(self.root.join("worker.toml")).filter(|path| path.exists())
    }

    /// Directory of the wrapping key. It outlives `--fresh`, because backups may need it.
    pub(crate) fn key_dir(&self) -> PathBuf {
        self.root.join("keys")
    }

    /// Socket of an export.
    pub(crate) fn export_socket(&self, export: &str) -> PathBuf {
        self.root.join(format!("{export}.sock"))
    }

    /// Directory of nebd's status files.
    pub(crate) fn runtime_dir(&self) -> PathBuf {
        self.root.join(RUNTIME_DIR)
    }

    /// Log of this process.
    pub(crate) fn log(&self) -> PathBuf {
        self.root.join(DEV_LOG)
    }

    /// Log of an export's nebd.
    pub(crate) fn nebd_log(&self, export: &str) -> PathBuf {
        self.root.join(format!("nebd-{export}.log"))
    }
}

impl Drop for DevDir {
    fn drop(&mut self) {
        // Closing the file is not enough: a child that was forked but has not called exec yet would
        // keep the lock.
        let _ = flock(&self.lock, FlockOperation::Unlock);
    }
}

impl State {
    fn parse(text: &str) -> anyhow::Result<Self> {
        let value: serde_json::Value = serde_json::from_str(text)?;
        let version = value.get("version").and_then(serde_json::Value::as_u64);
        ensure!(
            version == Some(u64::from(STATE_VERSION)),
            "unknown version: version={version:?} known={STATE_VERSION}"
        );
        Ok(serde_json::from_value(value)?)
    }

    /// The state of a first start, whose ports are not chosen yet.
    fn new() -> Self {
        Self {
            version: STATE_VERSION,
            mds: ANY_PORT,
            chunkservers: [ANY_PORT; _],
            gateway: ANY_PORT,
            metrics: [ANY_PORT; _],
            checked: None,
        }
    }

    /// Reserves all ports, and replaces those that another program uses by now.
    fn reserve_ports(&mut self) -> anyhow::Result<Vec<OwnedFd>> {
        let all = [&mut self.mds, &mut self.gateway]
            .into_iter()
            .chain(&mut self.chunkservers)
            .chain(&mut self.metrics);
        let (mut reserved, mut taken) = (Vec::new(), Vec::new());
        for address in all {
            match reserve(*address) {
                Ok((socket, bound)) => {
                    *address = bound;
                    reserved.push(socket);
                }
                Err(_) => taken.push(address),
            }
        }

        // Only now, or a new port could be one that is remembered for another part.
        for address in taken {
            let (socket, bound) = reserve(ANY_PORT).context("no free port on 127.0.0.1")?;
            *address = bound;
            reserved.push(socket);
        }
        Ok(reserved)
    }
}

/// Binds a socket that never listens. The kernel then chooses its port for no other socket, but a
/// part can listen on it.
fn reserve(address: SocketAddr) -> std::io::Result<(OwnedFd, SocketAddr)> {
    let family = if address.is_ipv4() { AddressFamily::INET } else { AddressFamily::INET6 };
    let socket = net::socket_with(family, SocketType::STREAM, SocketFlags::CLOEXEC, None)?;
    // A remembered port may have connections of the last run in TIME_WAIT. A new one must not be
    // shared with any socket.
    sockopt::set_socket_reuseaddr(&socket, address.port() != 0)?;
    net::bind(&socket, &address)?;
    sockopt::set_socket_reuseaddr(&socket, true)?;
    let bound = net::getsockname(&socket)?.try_into()?;
    Ok((socket, bound))
}

fn write_state(root: &Path, state: &State) -> anyhow::Result<()> {
    let text = serde_json::to_string_pretty(state)?;
    Ok(replace(&root.join(STATE_FILE), text.as_bytes(), Options::default())?)
}

/// Whether the directory belongs to `spline dev`: it has its state file, or its data if the state
/// file is damaged. Other programs have a `state.json` too.
fn is_ours(root: &Path) -> bool {
    let state = std::fs::read_to_string(root.join(STATE_FILE)).unwrap_or_default();
    let state = serde_json::from_str::<serde_json::Value>(&state).unwrap_or_default();
    state.get("version").is_some() && state.get("chunkservers").is_some()
        || root.join(MDS).is_dir() && root.join(DevDir::chunkserver(1)).is_dir()
}

/// Checks that no data is missing without which the cluster could never serve. One chunkserver may
/// be missing, because the others fill it again.
fn ensure_whole(root: &Path) -> anyhow::Result<()> {
    let has_data = |part: &str| {
        std::fs::read_dir(root.join(part)).is_ok_and(|mut files| files.next().is_some())
    };
    let chunkservers = (1..=CHUNKSERVERS).map(DevDir::chunkserver);
    let mut missing: Vec<String> = chunkservers.filter(|part| !has_data(part)).collect();
    let is_whole = if root.join(GATEWAY_CLUSTER).exists() {
        has_data(MDS) && missing.len() <= 1
    } else {
        // No volume was opened yet. An interrupted first start leaves the metadata server's data,
        // or none.
        has_data(MDS) || missing.len() == CHUNKSERVERS
    };
    if !has_data(MDS) {
        missing.insert(0, MDS.to_owned());
    }
    ensure!(
        is_whole,
        "data of the cluster is missing, restore it or start again with an empty cluster with \
         --fresh: dir={} missing={}",
        root.display(),
        missing.join(",")
    );
    Ok(())
}

/// Stops all processes that serve from the directory, and removes the files of `spline dev`. Other
/// files are kept.
fn empty(root: &Path) -> anyhow::Result<()> {
    exports::end_left_behind(&root.join(RUNTIME_DIR))?;
    for entry in std::fs::read_dir(root)? {
        let (path, kind, name) =
            entry.and_then(|entry| Ok((entry.path(), entry.file_type()?, entry.file_name())))?;
        let name = name.to_string_lossy();
        let is_data = [RUNTIME_DIR, MDS].contains(&&*name)
            || name.trim_end_matches(|c: char| c.is_ascii_digit()) == CHUNKSERVER;
        let is_log = name == DEV_LOG || name.starts_with("nebd-") && name.ends_with(".log");
        // Includes temporary files that were not renamed yet.
        let is_state = name.starts_with(STATE_FILE) || name.starts_with(GATEWAY_CLUSTER);
        if kind.is_dir() && is_data {
            std::fs::remove_dir_all(path)?;
        } else if kind.is_socket() || kind.is_file() && (is_log || is_state) {
            std::fs::remove_file(path)?;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::net::TcpListener;

    #[test]
    fn ports_are_remembered_and_the_directory_is_locked() {
        let temporary = tempfile::tempdir().expect("temporary directory");
        let root = temporary.path().join("dev");
        let first = DevDir::open(&root, false).expect("opens");
        assert!(
            format!("{:#}", DevDir::open(&root, false).expect_err("locked"))
                .contains("another spline dev")
        );
        first.remember_check(7).expect("writes");
        let state = first.state().clone();
        drop(first);
        let second = DevDir::open(&root, false).expect("opens");
        assert_eq!(second.state().mds, state.mds);
        assert_eq!(second.state().checked, Some(7));
        drop(second);
        assert_eq!(DevDir::open(&root, true).expect("opens").state().checked, None);
    }

    #[test]
    fn a_fresh_start_removes_only_what_is_its_own() {
        let temporary = tempfile::tempdir().expect("temporary directory");
        let dir = DevDir::open(temporary.path(), false).expect("opens");
        let data =
            [dir.data("mds").expect("makes"), dir.data("chunkserver3").expect("makes"), dir.log()];
        std::fs::write(&data[2], "").expect("writes");
        let kept = dir.root().join("my-image");
        std::fs::write(&kept, "precious").expect("writes");
        // Damaged, as after a loss of power.
        std::fs::write(dir.root().join(STATE_FILE), "").expect("writes");
        dir.data("chunkserver1").expect("makes");
        drop(dir);
        let refused = DevDir::open(temporary.path(), false).expect_err("damaged").to_string();
        assert!(refused.contains("--fresh"), "{refused}");
        let _fresh = DevDir::open(temporary.path(), true).expect("opens");
        assert!(kept.is_file() && data.iter().all(|path| !path.exists()), "{data:?}");
    }

    #[test]
    fn a_cluster_that_lacks_data_is_refused_until_it_is_made_anew() {
        let temporary = tempfile::tempdir().expect("temporary directory");
        let root = temporary.path();
        let parts = [MDS, "chunkserver1", "chunkserver2", "chunkserver3"];
        let make = |part: &str| {
            std::fs::create_dir_all(root.join(part)).expect("makes");
            std::fs::write(root.join(part).join("data"), "").expect("writes");
        };
        let open = |fresh| DevDir::open(root, fresh).map(drop).map_err(|error| error.to_string());

        for (gone, is_refused) in [
            (&parts[..1], true),
            (&parts[1..2], false),
            (&parts[1..3], true),
            (&parts[1..], true),
            (&parts[..], true),
        ] {
            open(true).expect("starts anew");
            assert!(!root.join(GATEWAY_CLUSTER).exists(), "another cluster's");
            std::fs::write(root.join(DEV_LOG), "").expect("writes");
            make(MDS);
            open(false).expect("an interrupted start");
            parts.iter().for_each(|part| make(part));
            std::fs::write(root.join(GATEWAY_CLUSTER), "").expect("writes");
            open(false).expect("is whole");
            for name in gone {
                std::fs::remove_dir_all(root.join(name)).expect("removes");
            }
            match open(false) {
                Ok(()) => assert!(!is_refused, "{gone:?}"),
                Err(said) => assert!(
                    is_refused
                        && said.contains("--fresh")
                        && said.contains(&format!("missing={}", gone[0])),
                    "{said}"
                ),
            }
        }
    }

    #[test]
    fn a_path_without_room_for_sockets_is_refused_at_once() {
        let temporary = tempfile::tempdir().expect("temporary directory");
        let refused =
            DevDir::open(&temporary.path().join("d".repeat(100)), false).expect_err("too long");
        assert!(refused.to_string().contains("choose a shorter --dir"), "{refused}");
    }

    #[test]
    fn a_taken_port_is_replaced() {
        let mut state = State::new();
        let _reserved = state.reserve_ports().expect("chooses");
        let others = state.chunkservers;
        let taken = TcpListener::bind(state.mds).expect("takes");
        state.reserve_ports().expect("moves");
        assert_eq!(state.chunkservers, others);
        assert_ne!(state.mds, taken.local_addr().expect("address"));
    }

    #[test]
    fn foreign_directories_and_versions_are_refused() {
        let temporary = tempfile::tempdir().expect("temporary directory");
        std::fs::write(temporary.path().join("thesis.tex"), "precious").expect("writes");
        assert!(DevDir::open(temporary.path(), true).is_err());
        // Another program's.
        std::fs::write(temporary.path().join(STATE_FILE), r#"{"version": 4}"#).expect("writes");
        assert!(DevDir::open(temporary.path(), true).is_err());
        assert!(
            temporary.path().join("thesis.tex").is_file()
                && temporary.path().join(STATE_FILE).is_file()
        );
        let error = State::parse(r#"{"version": 2}"#).expect_err("refused");
        assert!(format!("{error:#}").contains("version=Some(2)"), "{error:#}");
    }
}
