//! The tables on disk (redb): every row of the state as JSON, and the applied position of the log.
//!
//! Called by [`crate::machine`]. Each batch of commands is one transaction, which writes the changed rows and the applied position. So rows
//! and position always match, and a batch that is applied again after a restart is recognised. Must never know: the meaning of rows, raft's
//! encodings.

use crate::json;
use crate::state::MetaState;
use crate::state::rows::Key;
use redb::{Database, ReadableDatabase, ReadableTable, TableDefinition, WriteTransaction};
use serde::{Deserialize, Serialize};
use spline_raft::{Checkpoint, LogPosition};
use spline_types::{ChunkserverId, CopysetId, Level, SegmentIndex, Versions, VolumeId};
use std::io;
use std::path::Path;

/// Formats of the tables. Unknown formats are refused. Rows of older formats can be read; changed rows are written in the format of the
/// cluster's level.
const FORMATS: Versions = Versions::new(&[
    // The counters contain the metadata servers and their settings.
    (5, Level::MANAGED),
    // The row of a volume may contain limits.
    (4, Level::NAMED),
    // The row of a copyset contains replicas instead of chunkservers, and the highest replica number that was assigned. The counters
    // contain the cluster's level.
    (3, Level::FIRST),
    // The row of a volume contains its run of sessions, and the counters contain the cluster's election time. Session and run may contain
    // the gateway's place; readers that do not know it ignore it.
    (2, Level::FIRST),
    // The first.
    (1, Level::FIRST),
]);

/// Size of redb's page cache. It can be small, because the state is in memory and the tables are only written.
const CACHE_BYTES: usize = 4 << 20;

const META: TableDefinition<&str, &[u8]> = TableDefinition::new("meta");
const VOLUMES: TableDefinition<u64, &[u8]> = TableDefinition::new("volumes");
const SEGMENTS: TableDefinition<(u64, u32), &[u8]> = TableDefinition::new("segments");
const DELETIONS: TableDefinition<u64, &[u8]> = TableDefinition::new("deletions");
const CHUNKSERVERS: TableDefinition<u32, &[u8]> = TableDefinition::new("chunkservers");
const COPYSETS: TableDefinition<u32, &[u8]> = TableDefinition::new("copysets");

/// Keys of [`META`].
const FORMAT: &str = "format";
const COUNTERS: &str = "counters";
const APPLIED: &str = "applied";
const CHECKPOINT: &str = "checkpoint";

/// The tables. redb locks the file, so that only one process uses it.
pub struct Store {
    database: Database,
}

/// A log position in its stored form.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Position {
    term: u64,
    node: u64,
    index: u64,
}

#[derive(Serialize, Deserialize)]
struct CheckpointRow {
    position: Option<Position>,
    membership: json::Hex,
}

/// The content of the tables when they were opened.
pub struct Loaded {
    /// The state.
    pub state: MetaState,
    /// The last log position that the state includes.
    pub applied: Option<LogPosition>,
    /// The last recorded checkpoint.
    pub checkpoint: Checkpoint,
}

impl Store {
    /// Opens the tables, or creates empty ones.
    ///
    /// # Errors
    /// If the file can not be read or written, another process uses it, or its format is unknown.
    pub fn open(path: &Path) -> io::Result<Self> {
        let database = Database::builder()
            .set_cache_size(CACHE_BYTES)
            .create(path)
            .map_err(|error| failed(&format!("can not open the tables: path={}", path.display()), error))?;
        let store = Self { database };
        store.check_format()?;
        Ok(store)
    }

    fn check_format(&self) -> io::Result<()> {
        let write = self.begin()?;
        {
            let meta = write.open_table(META).map_err(|e| failed("tables", e))?;
            let known = meta.get(FORMAT).map_err(|e| failed("tables", e))?.map(|row| row.value().to_vec());
            if let Some(row) = known {
                let format: u32 = serde_json::from_slice(&row)?;
                if FORMATS.read(format).is_none() {
                    return Err(io::Error::other(format!(
                        "tables of an unknown format, start the newer binary that wrote them: format={format} \
                         known={FORMATS:?}"
                    )));
                }
            }
            // Create all tables now, so that reads find them.
            write.open_table(VOLUMES).map_err(|e| failed("tables", e))?;
            write.open_table(SEGMENTS).map_err(|e| failed("tables", e))?;
            write.open_table(DELETIONS).map_err(|e| failed("tables", e))?;
            write.open_table(CHUNKSERVERS).map_err(|e| failed("tables", e))?;
            write.open_table(COPYSETS).map_err(|e| failed("tables", e))?;
        }
        commit(write)
    }

    /// Reads the whole state.
    ///
    /// # Errors
    /// If the disk fails or a row is damaged.
    pub fn load(&self) -> io::Result<Loaded> {
        let rows = self.rows().map_err(|e| failed("can not read the tables", e))?;
        let state = MetaState::from_rows(rows).map_err(io::Error::other)?;
        let applied = self.meta(APPLIED)?.map(|row| serde_json::from_slice::<Position>(&row)).transpose()?;
        Ok(Loaded { state, applied: applied.map(Into::into), checkpoint: self.checkpoint()? })
    }

    /// The last recorded checkpoint.
    ///
    /// # Errors
    /// If the disk fails or the row is damaged.
    pub fn checkpoint(&self) -> io::Result<Checkpoint> {
        let Some(row) = self.meta(CHECKPOINT)? else { return Ok(Checkpoint::default()) };
        let row: CheckpointRow = serde_json::from_slice(&row)?;
        Ok(Checkpoint { position: row.position.map(Into::into), membership: row.membership.0.into() })
    }

    fn meta(&self, name: &str) -> io::Result<Option<Vec<u8>>> {
        let read = || -> Result<Option<Vec<u8>>, redb::Error> {
            let table = self.database.begin_read()?.open_table(META)?;
            Ok(table.get(name)?.map(|row| row.value().to_vec()))
        };
        read().map_err(|e| failed("can not read the tables", e))
    }

    fn rows(&self) -> Result<Vec<(Key, Vec<u8>)>, redb::Error> {
        let read = self.database.begin_read()?;
        let mut rows = Vec::new();
        if let Some(row) = read.open_table(META)?.get(COUNTERS)? {
            rows.push((Key::Counters, row.value().to_vec()));
        }
        for entry in read.open_table(VOLUMES)?.iter()? {
            let (key, row) = entry?;
            rows.push((Key::Volume(VolumeId::new(key.value())), row.value().to_vec()));
        }
        for entry in read.open_table(SEGMENTS)?.iter()? {
            let (key, row) = entry?;
            let (volume, index) = key.value();
            rows.push((Key::Segment(VolumeId::new(volume), SegmentIndex::new(index)), row.value().to_vec()));
        }
        for entry in read.open_table(DELETIONS)?.iter()? {
            let (key, row) = entry?;
            rows.push((Key::Deletion(VolumeId::new(key.value())), row.value().to_vec()));
        }
        for entry in read.open_table(CHUNKSERVERS)?.iter()? {
            let (key, row) = entry?;
            rows.push((Key::Chunkserver(ChunkserverId::new(key.value())), row.value().to_vec()));
        }
        for entry in read.open_table(COPYSETS)?.iter()? {
            let (key, row) = entry?;
            rows.push((Key::Copyset(CopysetId::new(key.value())), row.value().to_vec()));
        }
        Ok(rows)
    }

    /// Writes changed rows in the format of `level`, and the log position that they include. `None` removes a row. Durable when this
    /// returns.
    ///
    /// # Errors
    /// If the disk fails. Then nothing was written.
    pub fn record(
        &self,
        rows: &[(Key, Option<Vec<u8>>)],
        applied: LogPosition,
        level: Level,
    ) -> io::Result<()> {
        let write = self.begin()?;
        let all = || -> Result<(), redb::Error> {
            put_format(&write, level)?;
            put(&write, rows)?;
            put_applied(&write, Some(applied))
        };
        all().map_err(|e| failed("tables", e))?;
        commit(write)
    }

    /// Records a checkpoint. Durable when this returns.
    ///
    /// # Errors
    /// If the disk fails.
    pub fn record_checkpoint(&self, checkpoint: &Checkpoint) -> io::Result<()> {
        let row = CheckpointRow {
            position: checkpoint.position.map(Into::into),
            membership: json::Hex(checkpoint.membership.to_vec()),
        };
        let row = serde_json::to_vec(&row)?;
        let write = self.begin()?;
        put_meta(&write, CHECKPOINT, &row).map_err(|e| failed("tables", e))?;
        commit(write)
    }

    /// Replaces all rows in one transaction. Durable when this returns.
    ///
    /// # Errors
    /// If the disk fails. Then the old rows are still there.
    pub fn replace(&self, state: &MetaState, applied: Option<LogPosition>) -> io::Result<()> {
        let rows: Vec<_> = state.keys().map(|key| (key, state.row(key))).collect();
        let write = self.begin()?;
        let all = || -> Result<(), redb::Error> {
            write.delete_table(VOLUMES)?;
            write.delete_table(SEGMENTS)?;
            write.delete_table(DELETIONS)?;
            write.delete_table(CHUNKSERVERS)?;
            write.delete_table(COPYSETS)?;
            put_format(&write, state.format_level())?;
            put(&write, &rows)?;
            put_applied(&write, applied)
        };
        all().map_err(|e| failed("tables", e))?;
        commit(write)
    }

    fn begin(&self) -> io::Result<WriteTransaction> {
        self.database.begin_write().map_err(|e| failed("can not write the tables", e))
    }
}

fn put(write: &WriteTransaction, rows: &[(Key, Option<Vec<u8>>)]) -> Result<(), redb::Error> {
    let mut volumes = write.open_table(VOLUMES)?;
    let mut segments = write.open_table(SEGMENTS)?;
    let mut deletions = write.open_table(DELETIONS)?;
    let mut chunkservers = write.open_table(CHUNKSERVERS)?;
    let mut copysets = write.open_table(COPYSETS)?;
    for (key, row) in rows {
        let row = row.as_deref();
        match key {
            Key::Counters => {
                if let Some(row) = row {
                    put_meta(write, COUNTERS, row)?;
                }
            }
            Key::Volume(id) => put_row(&mut volumes, id.get(), row)?,
            Key::Segment(id, index) => put_row(&mut segments, (id.get(), index.get()), row)?,
            Key::Deletion(id) => put_row(&mut deletions, id.get(), row)?,
            Key::Chunkserver(id) => put_row(&mut chunkservers, id.get(), row)?,
            Key::Copyset(id) => put_row(&mut copysets, id.get(), row)?,
        }
    }
    Ok(())
}

fn put_row<'k, K>(
    table: &mut redb::Table<'_, K, &'static [u8]>,
    key: impl std::borrow::Borrow<K::SelfType<'k>>,
    row: Option<&[u8]>,
) -> Result<(), redb::Error>
where
    K: redb::Key + 'static,
{
    match row {
        Some(row) => table.insert(key, row).map(drop)?,
        None => table.remove(key).map(drop)?,
    }
    Ok(())
}

fn put_meta(write: &WriteTransaction, name: &str, row: &[u8]) -> Result<(), redb::Error> {
    write.open_table(META)?.insert(name, row)?;
    Ok(())
}

/// Stores the format, so that an older build does not read rows of a newer one.
fn put_format(write: &WriteTransaction, level: Level) -> Result<(), redb::Error> {
    let row = serde_json::to_vec(&FORMATS.at(level)).expect("a number can be written");
    put_meta(write, FORMAT, &row)
}

fn put_applied(write: &WriteTransaction, applied: Option<LogPosition>) -> Result<(), redb::Error> {
    let Some(applied) = applied else { return Ok(()) };
    let row = serde_json::to_vec(&Position::from(applied)).expect("three numbers can be written");
    put_meta(write, APPLIED, &row)
}

fn commit(write: WriteTransaction) -> io::Result<()> {
    write.commit().map_err(|e| failed("can not write the tables", e))
}

fn failed(what: &str, error: impl Into<redb::Error>) -> io::Error {
    match error.into() {
        redb::Error::Io(error) => error,
        error => io::Error::other(format!("{what}: error={error}")),
    }
}

impl From<LogPosition> for Position {
    fn from(LogPosition { term, node, index }: LogPosition) -> Self {
        Self { term, node, index }
    }
}

impl From<Position> for LogPosition {
    fn from(Position { term, node, index }: Position) -> Self {
        Self { term, node, index }
    }
}
