//! A snapshot that is read: where it has data, and where it may differ from an older one.
//!
//! Called by `save` and `load`. Must not know files or their formats.

use super::changed_blocks::{ChangedBlocks, Eighths};
use super::piece::{Piece, length};
use super::{Cluster, refusal, snapshot_of, unique};
use anyhow::Context;
use futures_util::{Stream, StreamExt, TryStreamExt, stream};
use spline_client::SnapshotReader;
use spline_types::{ByteRange, VolumeName};
use std::collections::BTreeMap;
use std::ops::Range;

/// Reads at the same time: the eighths of two chunks, which have different leaders.
const READS_AT_ONCE: usize = 16;
const NO_LIST: &str = "can not ask where the volume has data, see spline cluster status";

impl Cluster {
    /// Opens a snapshot. For a volume it cuts one and deletes it at once, so that it lives only as
    /// long as its reader, however this process ends. Takes a limited time, and must not be dropped
    /// halfway.
    pub(crate) async fn open(&self, name: &VolumeName) -> anyhow::Result<SnapshotReader> {
        if name.snapshot().is_some() {
            return self.data.open_snapshot(name).await.map_err(refusal);
        }
        let name = snapshot_of(name, format!("tmp-{}", unique()))?;
        self.mds.cut(std::slice::from_ref(&name), false, &[]).await?;
        let reader = self.data.open_snapshot(&name).await;
        let deleted = self.mds.delete_snapshot(name.as_str()).await;
        deleted.with_context(|| {
            format!("a temporary snapshot is left, run `spline snapshot rm {name}`")
        })?;
        reader.map_err(refusal)
    }
}

/// The content of a snapshot, followed by endless zeros.
pub(super) struct Image<'a> {
    reader: &'a SnapshotReader,
    /// Elsewhere it has zeros.
    pub(super) filled: Eighths,
}

impl<'a> Image<'a> {
    pub(super) async fn of(reader: &'a SnapshotReader) -> anyhow::Result<Self> {
        let chunks = reader.changes(None).await.context(NO_LIST)?;
        Ok(Self {
            reader,
            filled: Eighths(chunks.iter().map(|chunk| (chunk.index, chunk.filled)).collect()),
        })
    }

    pub(super) fn size(&self) -> u64 {
        self.reader.geometry().size
    }

    /// Where it may differ from an older snapshot of its volume, or else from zeros.
    pub(super) async fn changed_since(
        &self,
        older: Option<&Self>,
    ) -> anyhow::Result<ChangedBlocks> {
        let Some(older) = older else { return Ok(ChangedBlocks::of(self.filled.clone())) };
        // A chunk that was discarded as a whole is in no list of changes.
        let mut all: BTreeMap<_, _> = older
            .filled
            .0
            .iter()
            .map(|(index, bits)| (*index, bits & !self.filled.of(*index)))
            .collect();
        for chunk in self.reader.changes(Some(older.reader.era())).await.context(NO_LIST)? {
            *all.entry(chunk.index).or_default() |= chunk.changed & chunk.filled;
        }

        let mut changed = ChangedBlocks::of(Eighths(all));
        while let Some(first) = changed.next_unknown(self.size())
            && let Some(diff) =
                self.reader.diff(older.reader.era(), first).await.context(NO_LIST)?
        {
            changed.narrow(first, diff);
        }
        Ok(changed)
    }

    /// Reads an eighth at most. The piece has data, even if all of it is zeros.
    pub(super) async fn read(&self, range: Range<u64>) -> anyhow::Result<Piece> {
        let zeros = Piece::zeros(range.clone()).part(&range);
        let inside = range.start..range.end.min(self.size());
        let asked = ByteRange::new(inside.start, length(&inside));
        let Some(asked) = asked.filter(|_| self.filled.within(inside).next().is_some()) else {
            return Ok(Piece::data(range.start, zeros));
        };
        let data = self.reader.read(asked).await;
        let data = data.with_context(|| {
            format!("can not read the volume, see spline cluster status: offset={}", range.start)
        })?;
        Ok(Piece::data(
            range.start,
            if data.len() < zeros.len() {
                [&data, &zeros[data.len()..]].concat().into()
            } else {
                data
            },
        ))
    }

    /// Reads parts in order, each with what `older` has there, or else with zeros.
    pub(super) fn read_beside(
        &self,
        older: Option<&Self>,
        parts: impl Iterator<Item = Range<u64>>,
    ) -> impl Stream<Item = anyhow::Result<(Piece, Piece)>> + Unpin {
        let both = move |part: Range<u64>| async move {
            match older {
                Some(older) => tokio::try_join!(self.read(part.clone()), older.read(part)),
                None => Ok((self.read(part.clone()).await?, Piece::zeros(part))),
            }
        };
        stream::iter(parts).map(both).buffered(READS_AT_ONCE)
    }
}

/// The offset of the first byte of a piece that the image does not have.
pub(super) async fn first_difference(
    image: &Image<'_>,
    piece: &Piece,
) -> anyhow::Result<Option<u64>> {
    let within = |found: Piece| {
        let (has, wanted) = (found.part(&found.range), piece.part(&found.range));
        let at =
            if has == wanted { None } else { has.iter().zip(&wanted).position(|(a, b)| a != b) };
        at.map(|at| found.range.start + at as u64)
    };
    if piece.data.is_some() {
        return image.read(piece.range.clone()).await.map(within);
    }
    let mut parts = image.read_beside(None, image.filled.within(piece.range.clone()));
    while let Some((found, _)) = parts.try_next().await? {
        if let Some(offset) = within(found) {
            return Ok(Some(offset));
        }
    }
    Ok(None)
}
