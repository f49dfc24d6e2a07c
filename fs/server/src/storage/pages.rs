//! The file that redb sees. redb doubles its file, so an area of the file gets its place in the
//! volume only when it is first written to.

use super::dirty_data::{DirtyData, copy_over};
use super::superblock::Superblock;
use super::volume_io::VolumeIo;
use bytes::Bytes;
use redb::BackendError;
use spline_files::Span;
use spline_files::limits::LIST_ITEMS_MAX;
use spline_tree::{AREA_BYTES, Piece};
use spline_types::Fault;
use spline_types::lock::Mutex;
use std::collections::BTreeSet;
use std::io;
use std::sync::Arc;
use std::thread::{self, ThreadId};

/// What a sync does.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Writes {
    ReachTheVolume,
    /// redb writes even if it is only opened.
    StayInMemory,
}

/// Clones share it. Only one thread writes at a time.
#[derive(Clone)]
pub(super) struct Pages {
    io: VolumeIo,
    writes: Writes,
    layout: Arc<Mutex<Layout>>,
}

struct Layout {
    superblock: Superblock,
    is_changed: bool,
    /// Areas that the database may take.
    spare: Vec<u64>,
    /// By the offset in the file.
    dirty: DirtyData,
    damage_met_by: Option<ThreadId>,
}

impl Layout {
    fn address_of(&self, offset: u64) -> Option<u64> {
        let area = self.superblock.areas.get((offset / AREA_BYTES) as usize)?;
        Some((*area)? + offset % AREA_BYTES)
    }

    fn map(&mut self, offset: u64) -> Result<u64, Fault> {
        if let Some(address) = self.address_of(offset) {
            return Ok(address);
        }
        let (areas, index) = (&mut self.superblock.areas, (offset / AREA_BYTES) as usize);
        let area = self.spare.pop().filter(|_| index < LIST_ITEMS_MAX).ok_or(Fault::NoSpace)?;

        areas.resize(areas.len().max(index + 1), None);
        areas[index] = Some(area);
        self.is_changed = true;
        Ok(area + offset % AREA_BYTES)
    }

    /// The writes that store what is dirty.
    fn pieces(&mut self) -> Result<Vec<Piece>, Fault> {
        let mut pieces = Vec::new();
        for Piece { address: offset, mut data } in self.dirty.merged() {
            for part in by_area(offset, data.len()) {
                let address = self.map(part.address)?;
                pieces.push(Piece { address, data: data.split_to(part.length as usize) });
            }
        }
        Ok(pieces)
    }
}

impl Pages {
    pub(super) fn new(io: VolumeIo, superblock: Superblock, writes: Writes) -> Self {
        let dirty = DirtyData::default();
        let layout =
            Layout { superblock, is_changed: false, spare: Vec::new(), dirty, damage_met_by: None };
        Self { io, writes, layout: Arc::new(Mutex::new(layout)) }
    }

    pub(super) fn mapped(&self) -> Vec<u64> {
        self.layout.lock().superblock.areas.iter().flatten().copied().collect()
    }

    pub(super) fn has_met_damage(&self) -> bool {
        self.layout.lock().damage_met_by == Some(thread::current().id())
    }

    /// Names the areas that durably belong to the database.
    pub(super) fn offer(&self, mut areas: Vec<u64>) {
        let mapped = BTreeSet::from_iter(self.mapped());
        areas.retain(|area| !mapped.contains(area));
        self.layout.lock().spare = areas;
    }

    /// Writes the pages, and then the superblock. Reads go on meanwhile.
    pub(super) fn flush(&self) -> Result<(), Fault> {
        let mut layout = self.layout.lock();
        let pieces = layout.pieces()?;
        let copy = std::mem::take(&mut layout.is_changed).then(|| layout.superblock.next_copy());
        drop(layout);

        self.io.block_on(|io| io.write(pieces))?;
        self.io.block_on(|io| io.write(Vec::from_iter(copy)))?;
        self.layout.lock().dirty = DirtyData::default();
        Ok(())
    }
}

impl std::fmt::Debug for Pages {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Pages")
    }
}

impl redb::StorageBackend for Pages {
    fn len(&self) -> Result<u64, BackendError> {
        Ok(self.layout.lock().superblock.database_bytes)
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> Result<(), BackendError> {
        if offset.saturating_add(out.len() as u64) > self.len()? {
            return Err(io::Error::from(io::ErrorKind::UnexpectedEof).into());
        }
        let whole = Span { address: offset, length: out.len() as u64 };
        let dirty = Vec::from_iter(self.layout.lock().dirty.within(whole));

        out.fill(0);
        for part in by_area(offset, out.len()) {
            let Some(address) = self.layout.lock().address_of(part.address) else { continue };
            let data = self.io.block_on(|io| io.read(Span { address, ..part }));
            if data == Err(Fault::Corrupt) {
                self.layout.lock().damage_met_by = Some(thread::current().id());
            }
            let piece = Piece { address: part.address, data: data.map_err(io::Error::other)? };
            copy_over(out, offset, &[piece]);
        }
        copy_over(out, offset, &dirty);
        Ok(())
    }

    /// New bytes are not cleared: redb reads no page that it has not written.
    fn set_len(&self, len: u64) -> Result<(), BackendError> {
        let mut layout = self.layout.lock();
        layout.superblock.database_bytes = len;
        layout.is_changed = true;
        Ok(())
    }

    fn sync_data(&self) -> Result<(), BackendError> {
        if self.writes == Writes::StayInMemory {
            return Ok(());
        }
        self.flush().map_err(|fault| match fault {
            Fault::NoSpace => io::Error::other("it has no room; run `spline volume resize`").into(),
            fault => io::Error::other(fault).into(),
        })
    }

    fn write(&self, offset: u64, data: &[u8]) -> Result<(), BackendError> {
        self.layout
            .lock()
            .dirty
            .insert(Piece { address: offset, data: Bytes::copy_from_slice(data) });
        Ok(())
    }
}

/// Splits a range of the file at the borders of areas.
fn by_area(mut offset: u64, length: usize) -> impl Iterator<Item = Span> {
    let end = offset + length as u64;
    std::iter::from_fn(move || {
        let address = offset;
        offset = (offset + 1).next_multiple_of(AREA_BYTES).min(end);
        (address < end).then_some(Span { address, length: offset - address })
    })
}
