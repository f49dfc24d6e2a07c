//! Reads a backup like a volume. Every byte was compared with its hash: what is missing or damaged
//! is an error, never zeros.

use crate::family_folder::FamilyFolder;
use crate::format::{Manifest, Segment};
use crate::live_backups::FamilyIndex;
use crate::object_keys::Object;
use crate::referenced_objects::mark_damage;
use crate::{BackupId, BackupRef, Cache, Error, Info, Result, Store};
use bytes::Bytes;
use futures_util::future::try_join_all;
use spline_types::limits::{EIGHTH_BYTES, REQUEST_BYTES_MAX, SEGMENT_BYTES, SEGMENT_CHUNKS};
use spline_types::{ByteRange, ChunkChanges, ChunkIndex, Extent, SegmentIndex};
use std::ops::Range;
use std::sync::Arc;

const EIGHTH: u64 = EIGHTH_BYTES as u64;

/// An open backup. Clones share it.
#[derive(Clone)]
pub struct Reader(Arc<Open>);

struct Open {
    folder: FamilyFolder,
    id: BackupId,
    manifest: Manifest,
    info: Info,
    cache: Cache,
}

impl Store {
    /// Opens a backup, also a deleted one. Somebody must have pinned it, or reads may fail after a
    /// sweep.
    ///
    /// # Errors
    /// [`Error::NotFound`] if it has no manifest, [`Error::Damaged`] if that can not be read.
    pub async fn reader(&self, backup: &BackupRef, cache: &Cache) -> Result<Reader> {
        let folder = FamilyFolder::new(self, &backup.family)?;
        let Some(key) = folder.survey_of(&["b/"]).await?.manifest(backup.id) else {
            folder.ensure_disk_has(&folder.survey_of(&["x/"]).await?, backup.id).await?;
            return Err(self.no_such(backup.id));
        };
        let manifest = confirmed(&folder, backup.id, key, || folder.manifest(key)).await?;
        Ok(Reader::new(folder, backup.id, manifest, cache.clone()))
    }
}

impl Reader {
    pub(crate) fn new(
        folder: FamilyFolder,
        id: BackupId,
        manifest: Manifest,
        cache: Cache,
    ) -> Self {
        let info = Info::of(&manifest);
        Self(Arc::new(Open { folder, id, info, manifest, cache }))
    }

    /// What the backup says about itself.
    pub fn info(&self) -> &Info {
        &self.0.info
    }

    /// Reads a range. Past the end there are zeros, and beyond the largest volume the cold data.
    ///
    /// # Errors
    /// [`Error::Damaged`] if it needs a damaged object, [`Error::Invalid`] if it is longer than a
    /// request may be.
    pub async fn read(&self, range: ByteRange) -> Result<Bytes> {
        if range.length() > REQUEST_BYTES_MAX.into() {
            return Err(Error::Invalid(format!(
                "a read is too long, split it: bytes={} limit={REQUEST_BYTES_MAX}",
                range.length()
            )));
        }
        let parts = try_join_all(pieces(range).map(|piece| self.piece(piece))).await?;
        if let [part] = &parts[..]
            && part.len() as u64 == range.length()
        {
            return Ok(part.clone());
        }
        let mut bytes = vec![0; range.length() as usize];
        for (piece, part) in pieces(range).zip(parts) {
            bytes[(piece.start - range.offset()) as usize..][..part.len()].copy_from_slice(&part);
        }
        Ok(bytes.into())
    }

    /// Where a range has data and where holes, in steps of an eighth.
    pub fn extents(&self, range: ByteRange) -> Vec<Extent> {
        let mut extents = Vec::new();
        for piece in pieces(range) {
            let hole = self.stored(piece.start).is_none();
            Extent::push_merged(
                &mut extents,
                Extent { length: piece.end - piece.start, hole, zero: hole },
            );
        }
        extents
    }

    /// The chunks that have data, in order. All of it counts as changed.
    pub fn chunks(&self) -> Vec<ChunkChanges> {
        let chunks =
            self.0.manifest.volume_segments().flat_map(|(index, segment)| {
                (index.get() * SEGMENT_CHUNKS..).zip(segment.stored.0)
            });
        chunks
            .filter(|(_, filled)| *filled != 0)
            .map(|(index, filled)| ChunkChanges {
                index: ChunkIndex::new(index),
                changed: filled,
                filled,
            })
            .collect()
    }

    /// The eighth at this offset, if it has data.
    fn stored(&self, offset: u64) -> Option<(SegmentIndex, &Segment, u16)> {
        let index = SegmentIndex::new((offset / SEGMENT_BYTES).try_into().ok()?);
        let eighth = (offset % SEGMENT_BYTES / EIGHTH) as u16;
        let segment = self.0.manifest.segments.get(&index)?;
        segment.stored.has(eighth).then_some((index, segment, eighth))
    }

    /// The bytes of a piece. Zeros at its end may be left out.
    async fn piece(&self, piece: Range<u64>) -> Result<Bytes> {
        let Open { folder, id, cache, .. } = &*self.0;
        let Some((index, segment, eighth)) = self.stored(piece.start) else {
            return Ok(Bytes::new());
        };

        let key = Object::List(segment.writer, index);
        let fetch = async { confirmed(folder, *id, key, || folder.list(key)).await.map(Arc::new) };
        let list = cache.lists.get(key, fetch).await?;
        let entry = *list.get(&eighth).ok_or_else(|| {
            Error::Damaged(format!(
                "a list does not fit its manifest, restore another backup: key={} eighth={eighth}",
                folder.path(key)
            ))
        })?;

        let key = Object::Data(entry.writer, index, eighth);
        // A flatten reads whole eighths. What a guest waits for passes those.
        let is_whole = piece.end - piece.start == EIGHTH;
        let read = || async move {
            if is_whole {
                folder.data_in_turn(key, entry).await
            } else {
                folder.data(key, entry).await
            }
        };
        let data = cache.data.get(key, confirmed(folder, *id, key, read)).await?;

        let position =
            |offset: u64| ((offset - piece.start / EIGHTH * EIGHTH) as usize).min(data.len());
        Ok(data.slice(position(piece.start)..position(piece.end)))
    }
}

/// Reads an object of backup `id`. Damage becomes a guest's IO error, so it is believed only of a
/// store that answers listings and has the backup. It is marked, so that the next backup does not
/// inherit it.
async fn confirmed<T, F: Future<Output = Result<T>>>(
    folder: &FamilyFolder,
    id: BackupId,
    key: Object,
    read: impl Fn() -> F,
) -> Result<T> {
    let damage = match read().await {
        Err(damage @ Error::Damaged(_)) => damage,
        other => return other,
    };

    let is_confirmed = async {
        let family_index = folder.survey_of(&["x/", "b/"]).await?;
        folder.ensure_disk_has(&family_index, id).await?;
        if family_index.damaged.contains(&key) {
            return Ok(false);
        }
        Ok::<_, Error>(
            mark_damage(folder, [key].into(), FamilyIndex::counted).await?.objects.contains(&key),
        )
    };
    match Box::pin(is_confirmed).await {
        Ok(true) => return Err(damage),
        Ok(false) => (),
        Err(error) if error.is_transient() => return Err(error),
        Err(error) => tracing::warn!(%error, "damage can not be marked, run spline backup verify"),
    }
    read().await
}

/// Splits a range at the borders of eighths.
pub(crate) fn pieces(range: ByteRange) -> impl Iterator<Item = Range<u64>> {
    let mut end = range.offset();
    std::iter::from_fn(move || {
        let start = end;
        end += (EIGHTH - start % EIGHTH).min(range.end() - start);
        (start < end).then_some(start..end)
    })
}
