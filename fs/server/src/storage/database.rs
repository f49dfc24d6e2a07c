//! The rows of the last checkpoint, in redb. Every call may block for the volume.

use super::StorageError;
use super::journal::Position;
use super::pages::Pages;
use bytes::Bytes;
use redb::{ReadOnlyTable, ReadableDatabase, ReadableTable, TableDefinition};
use spline_files::codec::{Codec, Malformed};
use spline_tree::{Changes, Key, Row, RowError, Rows, Scan};
use std::fmt::Display;
use std::sync::Arc;

const ROWS: TableDefinition<&[u8], &[u8]> = TableDefinition::new("rows");
/// The row that says where a replay of the journal begins.
const POSITION: &[u8] = b"";
/// Memory for the pages of one file system: enough for the branches of ten million files.
const CACHE_BYTES: usize = 128 << 20;

/// Clones share it.
#[derive(Clone)]
pub(crate) struct Database {
    redb: Arc<redb::Database>,
    pages: Pages,
}

impl Database {
    pub(super) fn open(pages: Pages) -> Result<Self, StorageError> {
        let redb =
            redb::Builder::new().set_cache_size(CACHE_BYTES).create_with_backend(pages.clone());
        Ok(Self { redb: Arc::new(redb.map_err(failed)?), pages })
    }

    /// The areas that have pages.
    pub(crate) fn mapped_areas(&self) -> Vec<u64> {
        self.pages.mapped()
    }

    /// Whether the calling thread has asked for a page of which all replicas are damaged.
    pub(crate) fn has_met_damage(&self) -> bool {
        self.pages.has_met_damage()
    }

    pub(super) fn last_checkpoint(&self) -> Result<Checkpoint, StorageError> {
        let table = self.redb.begin_read().map_err(failed)?.open_table(ROWS).map_err(failed)?;
        let rows = Checkpoint { table: Arc::new(table), position: Position::default() };
        let position = Position::from_bytes(rows.get(POSITION)?.ok_or(Malformed("checkpoint"))?)?;
        Ok(Checkpoint { position, ..rows })
    }

    /// Stores the changes of all batches before `position`. New pages may go to `areas`.
    pub(super) fn checkpoint(
        &self,
        changes: &Changes,
        position: Position,
        areas: Vec<u64>,
    ) -> Result<Checkpoint, StorageError> {
        self.pages.offer(areas);
        let written = self.write(changes, position);
        // The tree may take spare areas back until the next checkpoint.
        self.pages.offer(Vec::new());

        written.map_err(failed)?;
        self.last_checkpoint()
    }

    fn write(&self, changes: &Changes, position: Position) -> Result<(), redb::Error> {
        let mut transaction = self.redb.begin_write()?;
        // Otherwise a start after a crash reads every page.
        transaction.set_quick_repair(true);

        let mut table = transaction.open_table(ROWS)?;
        table.insert(POSITION, &position.to_bytes()[..])?;
        for (key, value) in changes {
            match value {
                Some(value) => table.insert(&key[..], &value[..])?,
                None => table.remove(&key[..])?,
            };
        }
        drop(table);
        Ok(transaction.commit()?)
    }
}

/// The rows of one checkpoint. They stay as they are while the next is written.
#[derive(Clone)]
pub(crate) struct Checkpoint {
    table: Arc<ReadOnlyTable<&'static [u8], &'static [u8]>>,
    pub(super) position: Position,
}

impl Rows for Checkpoint {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, RowError> {
        let value = self.table.get(key).map_err(unreadable)?;
        Ok(value.map(|value| Bytes::copy_from_slice(value.value())))
    }

    fn scan(&self, from: &[u8], to: &[u8]) -> Scan<'_> {
        match self.table.range(from..to) {
            Err(error) => Box::new(std::iter::once(Err(unreadable(error)))),
            Ok(rows) => Box::new(rows.map(|row| {
                let (key, value) = row.map_err(unreadable)?;
                let value = Bytes::copy_from_slice(value.value());
                Ok(Row { key: Key::from(key.value()), value })
            })),
        }
    }
}

fn failed(error: impl Display) -> StorageError {
    StorageError::Database(error.to_string())
}

fn unreadable(error: redb::StorageError) -> RowError {
    RowError::Unreadable(error.to_string())
}
