//! A model of a volume and its snapshots. An eighth's content is named by a stamp.

use crate::{
    BackupId, BackupRef, Cache, Family, Job, Label, Outcome, Progress, Result, Source, Store,
};
use bytes::Bytes;
use spline_types::limits::EIGHTH_BYTES;
use spline_types::{
    BlockSize, ByteRange, ChunkChanges, ChunkIndex, Era, Fault, Geometry, VolumeId,
};
use std::collections::BTreeMap;
use std::sync::LazyLock;

pub(super) const EIGHTH: u64 = EIGHTH_BYTES as u64;

/// Counts down from the stamp, and goes on with zeros. So it costs next to nothing to make and to
/// hash.
pub(super) fn content(stamp: u8, length: u64) -> Bytes {
    static ALL: LazyLock<Bytes> =
        LazyLock::new(|| [(1..=255).rev().collect(), vec![0; EIGHTH as usize]].concat().into());
    ALL.slice(usize::from(255 - stamp)..).slice(..length as usize)
}

pub(super) fn range(offset: u64, length: u64) -> ByteRange {
    ByteRange::new(offset, length).unwrap()
}

pub(super) fn family() -> Family {
    Family { cluster: "c1".into(), volume: VolumeId::new(7) }
}

#[derive(Clone)]
pub(super) struct Volume {
    pub(super) size: u64,
    pub(super) era: u64,
    /// The stamp of each eighth that is filled, and the era of its last change. A discard leaves no
    /// trace.
    pub(super) eighths: BTreeMap<u64, (u8, u64)>,
}

impl Volume {
    pub(super) fn new(size: u64) -> Self {
        Self { size, era: 1, eighths: BTreeMap::new() }
    }

    /// Writes stamps, and returns a snapshot.
    pub(super) fn cut(&mut self, writes: &[(u64, u8)]) -> Self {
        self.eighths.extend(writes.iter().map(|(eighth, stamp)| (*eighth, (*stamp, self.era))));
        let snapshot = self.clone();
        self.era += 1;
        snapshot
    }

    /// The eighths that are not zeros.
    pub(super) fn stamps(&self) -> Vec<(u64, u8)> {
        let all = self.eighths.iter().map(|(eighth, (stamp, _))| (*eighth, *stamp));
        all.filter(|(_, stamp)| *stamp != 0).collect()
    }

    pub(super) fn id(&self) -> BackupId {
        BackupId::new(self.era)
    }

    pub(super) fn backup(&self) -> BackupRef {
        BackupRef { family: family(), id: self.id() }
    }

    pub(super) fn job(&self, attempt: u32) -> Job {
        let (backup, era) = (self.backup(), Era::new(self.era));
        let label = Label {
            volume_name: "vm1".into(),
            snapshot_name: "a".into(),
            created: 1_800_000_000,
            ..Label::default()
        };
        Job { backup, attempt, era, label, full: false, oldest_base: Era::FIRST }
    }

    pub(super) async fn attempt(&self, store: &Store, number: u32) -> Result<Outcome> {
        let progress = Progress::default();
        let outcome = store.back_up(&self.job(number), self, &progress).await?;
        assert_eq!(progress.done(), progress.total());
        Ok(outcome)
    }

    /// Backs up and restores.
    pub(super) async fn save(&self, store: &Store) -> Outcome {
        let outcome = self.attempt(store, 1).await.unwrap();
        self.restore(store).await.unwrap();
        outcome
    }

    /// Panics if the backup reads otherwise than this snapshot.
    pub(super) async fn restore(&self, store: &Store) -> Result<()> {
        let reader = store.reader(&self.backup(), &Cache::new(1 << 20)).await?;
        assert_eq!(reader.info().geometry, self.geometry());
        assert_eq!(
            reader.chunks().iter().map(|chunk| chunk.filled.count_ones() as usize).sum::<usize>(),
            self.stamps().len()
        );
        for (eighth, stamp) in self.stamps() {
            assert_eq!(reader.read(range(eighth * EIGHTH, 512)).await?, content(stamp, 512));
        }
        Ok(())
    }
}

impl Source for Volume {
    fn geometry(&self) -> Geometry {
        Geometry { size: self.size, block_size: BlockSize::from_bytes(512).unwrap() }
    }

    async fn changes(&self, since: Option<Era>) -> Result<Vec<ChunkChanges>, Fault> {
        let mut chunks = BTreeMap::new();
        for (eighth, (_, era)) in &self.eighths {
            let index = ChunkIndex::new((eighth / 8) as u32);
            let chunk =
                chunks.entry(index).or_insert(ChunkChanges { index, changed: 0, filled: 0 });
            chunk.filled |= 1 << (eighth % 8);
            chunk.changed |= u8::from(Some(Era::new(*era)) > since) << (eighth % 8);
        }
        Ok(chunks.into_values().collect())
    }

    async fn read(&self, range: ByteRange) -> Result<Bytes, Fault> {
        assert!(range.end() <= self.size && range.offset().is_multiple_of(EIGHTH));
        Ok(content(self.eighths[&(range.offset() / EIGHTH)].0, range.length()))
    }
}
