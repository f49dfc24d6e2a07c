//! Snapshots of the metadata: all rows as JSON, divided into items.
//!
//! Called by [`super::Machine`]. A snapshot contains its log position, so that the receiver can skip older log entries.

use crate::state::MetaState;
use crate::state::rows::Key;
use crate::store::{Position, Store};
use bytes::Bytes;
use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use serde::{Deserialize, Serialize};
use spline_raft::{LogPosition, SnapshotSink, SnapshotSource};
use spline_types::{Level, Versions};
use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;

/// Versions of the snapshot. Unknown versions are refused.
const VERSIONS: Versions = Versions::new(&[
    (4, Level::NAMED), // rows as in tables of format 4
    (3, Level::FIRST), // rows as in tables of format 3
    (2, Level::FIRST), // rows as in tables of format 2
    (1, Level::FIRST), // the first
]);

/// Bytes of an item. Raft accepts at most 1 MiB.
const ITEM_BYTES: usize = 1 << 20;
/// Largest accepted snapshot, bytes. The metadata of the largest cluster is far smaller.
const DUMP_BYTES_MAX: u64 = 4 << 30;

#[derive(Serialize, Deserialize)]
struct Dump {
    v: u32,
    applied: Option<Position>,
    rows: Vec<(Key, serde_json::Value)>,
}

#[derive(Serialize, Deserialize)]
struct Manifest {
    v: u32,
    bytes: u64,
}

/// Writes the state as a snapshot, for a cluster of `level`.
pub(super) fn dump(state: &MetaState, applied: Option<LogPosition>, level: Level) -> Bytes {
    let row = |key| Some((key, serde_json::from_slice(&state.row(key)?).ok()?));
    let dump = Dump {
        v: VERSIONS.at(level),
        applied: applied.map(Into::into),
        rows: state.keys().filter_map(row).collect(),
    };
    serde_json::to_vec(&dump).expect("rows are JSON").into()
}

/// Reads the state and its log position from a snapshot.
pub(super) fn restore(dump: &[u8]) -> io::Result<(MetaState, Option<LogPosition>)> {
    let dump: Dump = serde_json::from_slice(dump)?;
    known(dump.v)?;
    let rows = dump.rows.into_iter().map(|(key, row)| Ok((key, serde_json::to_vec(&row)?)));
    let rows = rows.collect::<io::Result<Vec<_>>>()?;
    let state = MetaState::from_rows(rows).map_err(io::Error::other)?;
    Ok((state, dump.applied.map(Into::into)))
}

fn known(version: u32) -> io::Result<()> {
    match VERSIONS.read(version).is_some() {
        true => Ok(()),
        false => Err(io::Error::other(format!(
            "metadata snapshot of an unknown version: version={version} known={VERSIONS:?}"
        ))),
    }
}

/// The sending side.
pub(super) struct Source {
    dump: Bytes,
    level: Level,
}

impl Source {
    pub(super) fn new(dump: Bytes, level: Level) -> Self {
        Self { dump, level }
    }
}

impl SnapshotSource for Source {
    fn manifest(&mut self) -> BoxFuture<'_, io::Result<Bytes>> {
        let manifest = Manifest { v: VERSIONS.at(self.level), bytes: self.dump.len() as u64 };
        Box::pin(std::future::ready(Ok(serde_json::to_vec(&manifest)
            .expect("two numbers can be written")
            .into())))
    }

    fn read(&mut self, item: u32) -> BoxFuture<'_, io::Result<Bytes>> {
        let start = item as usize * ITEM_BYTES;
        let found = match start < self.dump.len() {
            true => Ok(self.dump.slice(start..self.dump.len().min(start + ITEM_BYTES))),
            false => Err(io::Error::other(format!("no such snapshot item: item={item}"))),
        };
        std::future::ready(found).boxed()
    }
}

/// The receiving side. Collects the snapshot in memory and replaces the tables at the end.
pub(super) struct Sink {
    store: Arc<Store>,
    bytes: u64,
    items: BTreeMap<u32, Bytes>,
}

impl Sink {
    pub(super) fn new(store: Arc<Store>) -> Self {
        Self { store, bytes: 0, items: BTreeMap::new() }
    }
}

impl SnapshotSink for Sink {
    fn begin(&mut self, manifest: Bytes) -> BoxFuture<'_, io::Result<Vec<u32>>> {
        let mut wanted = || {
            let manifest: Manifest = serde_json::from_slice(&manifest)?;
            known(manifest.v)?;
            if manifest.bytes > DUMP_BYTES_MAX {
                let bytes = manifest.bytes;
                return Err(io::Error::other(format!("metadata snapshot is too large: bytes={bytes}")));
            }
            self.bytes = manifest.bytes;
            Ok((0..manifest.bytes.div_ceil(ITEM_BYTES as u64) as u32).collect())
        };
        std::future::ready(wanted()).boxed()
    }

    fn write(&mut self, item: u32, data: Bytes) -> BoxFuture<'_, io::Result<()>> {
        self.items.insert(item, data);
        std::future::ready(Ok(())).boxed()
    }

    fn finish(self: Box<Self>) -> BoxFuture<'static, io::Result<()>> {
        super::blocking(move || {
            let dump: Vec<u8> = self.items.values().flatten().copied().collect();
            if dump.len() as u64 != self.bytes {
                return Err(io::Error::other(format!(
                    "metadata snapshot is incomplete: bytes={} expected={}",
                    dump.len(),
                    self.bytes
                )));
            }
            let (state, applied) = restore(&dump)?;
            self.store.replace(&state, applied)
        })
        .boxed()
    }
}
