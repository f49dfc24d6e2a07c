//! The model of a volume with snapshots: random entries, and what each view must read after them.
//! It has whole copies, and no maps.
//!
//! A layer lies below its second chunk. From time to time the volume is deleted, and another one
//! begins that was never cut.

use crate::change::{Change, Entry, window, zeros};
use crate::replica::COPYSET;
use anyhow::{bail, ensure};
use bytes::Bytes;
use rand::RngExt;
use rand::rngs::StdRng;
use spline_chunkserver::replica::copyset::{Outcome, reads};
use spline_chunkserver::shards::stripes::StripeError;
use spline_chunkserver::state_machine::Shared;
use spline_chunkserver::state_machine::command::{Command, encode_eras};
use spline_chunkserver::store::stripe::Coded;
use spline_types::limits::{CHUNK_BLOCK_BYTES as BLOCK, CHUNK_PART_BYTES as PART};
use spline_types::{
    ChunkCommand, ChunkId, ChunkIndex, ChunkOp, ChunkRange, CloneBitmap, Epoch, Era, Fault,
    Invalid, View, VolumeId,
};
use spline_wire::clone_payloads::take_bitmap;
use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::LazyLock;

const LAYERED: usize = 1;
/// The window of the layer: three parts with data, and one of zeros.
static LAYER: LazyLock<Bytes> = LazyLock::new(|| {
    (0..4 * PART).map(|at| if at < 3 * PART { (at % 241) as u8 } else { 0 }).collect()
});

/// What a guest reads in the windows of both chunks, and the clone bitmap of the second.
#[derive(Clone)]
struct Content {
    data: [Bytes; 2],
    bitmap: CloneBitmap,
}

impl Content {
    fn unwritten() -> Self {
        Self { data: [zeros(), LAYER.clone()], bitmap: CloneBitmap::NONE }
    }
}

/// The model codes nothing.
pub(crate) struct NoStripes;

impl reads::StripeReader for NoStripes {
    async fn read_coded(&self, _: &Coded, _: ChunkRange) -> Result<reads::CodedData, StripeError> {
        Err(StripeError::Damaged)
    }
}

#[derive(Clone)]
pub(crate) struct Volume {
    id: VolumeId,
    epoch: Epoch,
    now: Content,
    /// All sealed snapshots. The dead ones are still bases of backups.
    snapshots: BTreeMap<Era, Content>,
    living: Vec<Era>,
    /// It was rolled back to nothing, and only its snapshots are left.
    is_emptied: bool,
}

impl Volume {
    pub(crate) fn first() -> Self {
        let (id, epoch) = (VolumeId::new(100), Epoch::default());
        Self {
            id,
            epoch,
            now: Content::unwritten(),
            snapshots: BTreeMap::new(),
            living: Vec::new(),
            is_emptied: false,
        }
    }

    /// Returns a random entry, and changes as that says.
    pub(crate) fn step(&mut self, rng: &mut StdRng) -> Entry {
        let volume = self.id;
        match rng.random_range(0..40) {
            0..20 if self.is_emptied => {
                *self = Self { id: VolumeId::new(volume.get() + 1), ..Self::first() };
                Command::DeleteVolume(volume).into()
            }
            _ if self.is_emptied || self.living.len() > 4 => self.list(rng),
            0 => self.roll_back(Era::default()),
            1..4 => self.list(rng),
            4..8 if !self.living.is_empty() => {
                self.roll_back(self.living[rng.random_range(0..self.living.len())])
            }
            // An order that comes again.
            8 => Command::RollBack {
                volume,
                snapshot: Era::default(),
                epoch: self.epoch,
                era: self.era(),
            }
            .into(),
            9..11 => Command::Seal { volume, era: self.cut() }.into(),
            11..16 => self.copy_up(rng),
            16..21 => {
                let era = self.cut();
                self.change(era, rng)
            }
            21..25 => self.change(Era::new(rng.random_range(1..=self.era().get())), rng),
            _ => self.change(self.era(), rng),
        }
    }

    fn era(&self) -> Era {
        Era::new(self.snapshots.len() as u64 + 1)
    }

    fn cut(&mut self) -> Era {
        self.living.push(self.era());
        self.snapshots.insert(self.era(), self.now.clone());
        self.era()
    }

    /// The list may be old, name dead snapshots, or know of a cut that has not arrived yet.
    fn list(&mut self, rng: &mut StdRng) -> Entry {
        let before = Era::new((self.era().get() + 1).saturating_sub(rng.random_range(0..4)));
        let eras: Vec<_> = (1..before.get())
            .map(Era::new)
            .filter(|era| *era == self.era() || rng.random())
            .collect();
        self.living.retain(|era| *era >= before || eras.contains(era));
        Entry { payload: encode_eras(&eras), ..Command::Living { volume: self.id, before }.into() }
    }

    fn roll_back(&mut self, snapshot: Era) -> Entry {
        let era = self.cut();
        self.epoch = Epoch::new(self.epoch.get() + 1);
        self.is_emptied = snapshot < Era::FIRST;
        self.now = self.snapshots.get(&snapshot).cloned().unwrap_or_else(Content::unwritten);
        Command::RollBack { volume: self.id, snapshot, epoch: self.epoch, era }.into()
    }

    fn change(&mut self, era: Era, rng: &mut StdRng) -> Entry {
        let change = Change::random(rng.random_range(0..2), rng);
        let ChunkCommand { op, range, .. } = change.command(COPYSET);
        let command = Command::Chunk(self.command(change.chunk, op, range, era));
        let entry = Entry { payload: change.payload.clone(), ..command.into() };
        if change.chunk == LAYERED {
            if [range.offset(), range.end()]
                .iter()
                .any(|edge| edge % BLOCK != 0 && !self.now.bitmap.has(edge / BLOCK))
            {
                return Entry { answer: Err(Fault::Invalid(Invalid::Uncovered)), ..entry };
            }
            self.now.bitmap.add(range);
        }
        self.now.data[change.chunk] = change.after(&self.now.data[change.chunk]);
        entry
    }

    fn copy_up(&mut self, rng: &mut StdRng) -> Entry {
        let at = rng.random_range(0..4 * PART / BLOCK) * BLOCK;
        let length = (rng.random_range(1..40) * BLOCK).min(4 * PART - at);
        let range = ChunkRange::new(window().offset() + at, length).expect("inside");
        self.now.bitmap.add(range);
        let mut command = self.command(LAYERED, ChunkOp::CopyUp, range, Era::FIRST);
        command.fence.epoch = Epoch::default();
        let payload = if at < 3 * PART { LAYER.slice(in_window(range)) } else { Bytes::new() };
        Entry { payload, ..Command::Chunk(command).into() }
    }

    fn command(&self, number: usize, op: ChunkOp, range: ChunkRange, era: Era) -> ChunkCommand {
        let mut command = Change::write(0, 0, 0).command(COPYSET);
        command.fence.epoch = self.epoch;
        let chunk = ChunkId { volume: self.id, index: ChunkIndex::new(number as u32) };
        ChunkCommand {
            chunk,
            op,
            range,
            view: View { era, snapshot: false, layered: number == LAYERED },
            ..command
        }
    }

    /// Checks that a replica is in this state.
    pub(crate) fn check(&self, shared: &Shared) -> anyhow::Result<()> {
        let fence = shared.fence.read().expect("test").clone();
        let eras = fence.eras_of(self.id);
        ensure!(
            !fence.is_deleted(self.id)
                && (eras.era, fence.epoch(self.id)) == (self.era(), self.epoch),
            "wrong fence: {fence:?}"
        );
        ensure!(
            self.snapshots.keys().filter(|era| eras.living.has(**era)).eq(&self.living),
            "wrong list: {eras:?}"
        );

        ensure!(self.reads(shared, None)?, "clone_is_its_model");
        for era in &self.living {
            ensure!(self.reads(shared, Some(*era))?, "snapshot_never_changes: era={era}");
            self.unchanged_is_equal(shared, *era)?;
            self.diffs_are_complete(shared, *era)?;
        }

        for id in shared.store.keys().into_iter().filter(|id| id.chunk.volume >= Self::first().id) {
            let serves = shared.store.get(id).expect("is there").map().history.since..id.until;
            let is_needed = if id.is_kept() {
                self.living.iter().any(|era| serves.contains(era))
            } else {
                !self.is_emptied
            };
            ensure!(id.chunk.volume == self.id && is_needed, "space_comes_back: map={id}");
        }
        Ok(())
    }

    /// Whether a client that reads through to the layer gets the right content.
    fn reads(&self, shared: &Shared, snapshot: Option<Era>) -> anyhow::Result<bool> {
        let content = snapshot.map_or(&self.now, |era| &self.snapshots[&era]);
        let read = |number| {
            let mut command =
                self.command(number, ChunkOp::Read, window(), snapshot.unwrap_or(Era::FIRST));
            command.view.snapshot = snapshot.is_some();
            crate::wait(reads::answer(&shared.store, &NoStripes, &command))
        };
        let Ok(Outcome::WithBitmap(mut bitmap, data)) = read(LAYERED)? else {
            bail!("the answer has no cover")
        };
        let bitmap = take_bitmap(&mut bitmap)?;
        let mut data = if bitmap.has_any(window()) { data.concat() } else { zeros().to_vec() };
        for gap in bitmap.gaps(window()).map(in_window) {
            data[gap.clone()].copy_from_slice(&LAYER[gap]);
        }
        Ok(bitmap == content.bitmap
            && data == content.data[LAYERED]
            && matches!(read(0)?, Ok(Outcome::Data(data)) if data.concat() == content.data[0]))
    }

    /// A block that differs from an older living snapshot is in the diff.
    fn diffs_are_complete(&self, shared: &Shared, era: Era) -> anyhow::Result<()> {
        let first = ChunkId { volume: self.id, index: ChunkIndex::default() };
        for older in self.living.iter().filter(|older| **older < era) {
            let diff = crate::wait(shared.store.diff(first, *older, era));
            let [old, new] = [older, &era].map(|era| &self.snapshots[era].data);
            for (number, (old, new)) in old.iter().zip(new).enumerate() {
                let listed = diff.iter().find(|chunk| chunk.index.get() as usize == number);
                let [old, new] = [old, new].map(|data| data.chunks(BLOCK as usize));
                for (block, (old, new)) in CloneBitmap::blocks_of(window()).zip(old.zip(new)) {
                    ensure!(
                        old == new || listed.is_some_and(|chunk| chunk.blocks.has(block)),
                        "unchanged_is_equal: era={era} older={older} chunk={number} block={block}"
                    );
                }
            }
        }
        Ok(())
    }

    /// An incremental backup on any of the last bases has the snapshot's content.
    fn unchanged_is_equal(&self, shared: &Shared, era: Era) -> anyhow::Result<()> {
        let half = window().length() as usize / 2;
        for (base, old) in self.snapshots.range(..era).rev().take(8) {
            let changes = crate::wait(shared.store.changes(self.id, era, *base));
            for (number, eighth) in [(0, 0), (0, 1), (1, 0), (1, 1)] {
                let backed_up = match changes
                    .iter()
                    .find(|chunk| chunk.index.get() as usize == number)
                {
                    Some(chunk) if (chunk.changed >> eighth) & 1 == 0 => old.data[number].clone(),
                    Some(chunk) if (chunk.filled >> eighth) & 1 == 1 => continue,
                    None if number == LAYERED => old.data[number].clone(),
                    _ => zeros(),
                };
                let bytes = eighth * half..(eighth + 1) * half;
                ensure!(
                    backed_up[bytes.clone()] == self.snapshots[&era].data[number][bytes],
                    "unchanged_is_equal: era={era} base={base} chunk={number}"
                );
            }
        }
        Ok(())
    }
}

fn in_window(range: ChunkRange) -> Range<usize> {
    (range.offset() - window().offset()) as usize..(range.end() - window().offset()) as usize
}
