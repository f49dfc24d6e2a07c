//! What a map has beside its slots: since when it is valid, when its eighths were changed, its
//! clone bitmap, its change bits and its coded blocks. Also the names of maps.
//!
//! Called by [`super::chunk_map`] and [`super::chunk_store`]. Pure. Must not know slots: all of
//! this is equal on all replicas, except that some may lack the change bits.
//!
//! Bytes, little-endian: flags u8 | with flag 1: first era u64, and an era u64 for each eighth |
//! with flag 2: the clone bitmap, u8 0 (none), 1 (all), or 2 and 64 words u64 | with flag 4: the
//! change bits, 64 words u64 | with flag 8: the [stripe](super::stripe) and the coded blocks.
//! Without flag 1 all eras are 1.

use super::stripe::{BlockSet, Coded, Stripe};
use bytes::{Buf, BufMut};
use spline_types::limits::EIGHTH_BYTES;
use spline_types::{ChangeBits, ChunkId, ChunkRange, CloneBitmap, Era};
use std::fmt;

const ERAS: u8 = 1;
const BITMAP: u8 = 2;
const CHANGE_BITS: u8 = 4;
const CODED: u8 = 8;

/// Names a map: the living one of a chunk, or one that is kept for snapshots. Those of a chunk are
/// ordered by age.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct MapId {
    /// The chunk.
    pub chunk: ChunkId,
    /// The era in which a change has ended the map. It serves the snapshots from [`History::since`]
    /// to the one before this.
    pub until: Era,
}

impl MapId {
    /// The end of a map that has not ended.
    pub const LIVING: Era = Era::new(u64::MAX);

    /// The names that the maps of a chunk can have.
    pub fn all_of(chunk: ChunkId) -> std::ops::RangeInclusive<Self> {
        Self { chunk, until: Era::default() }..=chunk.into()
    }

    /// Whether only snapshots have this map. Its content then never changes.
    pub fn is_kept(self) -> bool {
        self.until != Self::LIVING
    }
}

impl From<ChunkId> for MapId {
    fn from(chunk: ChunkId) -> Self {
        Self { chunk, until: Self::LIVING }
    }
}

impl fmt::Display for MapId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.chunk.fmt(f)?;
        if self.is_kept() { write!(f, "@{}", self.until.get().saturating_sub(1)) } else { Ok(()) }
    }
}

/// When a change happens.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Moment {
    /// The era that it belongs to.
    pub era: Era,
    /// The newest living snapshot before that era; 0 if there is none.
    pub snapshot: Era,
    /// The era that the volume's last rollback began; 0 if there was none.
    pub rollback: Era,
}

/// The eras and the clone bitmap of a map.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct History {
    /// The era of the map's last change. Older snapshots do not have this map.
    pub since: Era,
    /// For each eighth, the last era in which it came to read otherwise; 0 if it reads as the layer
    /// below.
    pub changed: [Era; 8],
    /// `None` counts as covered everywhere. A map with a clone bitmap stays when it is empty.
    pub bitmap: Option<Box<CloneBitmap>>,
    /// The blocks that were written or discarded since the chunk's previous map, if they are known.
    pub change_bits: Option<Box<ChangeBits>>,
    /// The blocks that lie in the chunk's stripe, if there are any.
    pub coded: Option<Box<Coded>>,
}

impl History {
    /// That of a volume that was never cut and is no clone.
    pub const PLAIN: Self = Self {
        since: Era::FIRST,
        changed: [Era::FIRST; 8],
        bitmap: None,
        change_bits: None,
        coded: None,
    };

    /// That of a chunk which is made in `era`. Without a layer it may have existed before, so all
    /// of it counts as changed.
    pub fn new(era: Era, layered: bool) -> Self {
        let changed = [if layered { Era::default() } else { era }; 8];
        Self {
            since: era,
            changed,
            bitmap: layered.then(|| Box::new(CloneBitmap::NONE)),
            change_bits: None,
            coded: None,
        }
    }

    /// Whether it is [`History::PLAIN`], apart from coded blocks.
    pub fn is_plain(&self) -> bool {
        let Self { since, changed, bitmap, change_bits, coded: _ } = self;
        (*since, *changed) == (Era::FIRST, [Era::FIRST; 8])
            && bitmap.is_none()
            && change_bits.is_none()
    }

    /// Whether a snapshot needs the map as it is, so that a change must go to a copy.
    pub fn is_needed(&self, now: Moment) -> bool {
        self.since <= now.snapshot
    }

    /// The blocks that are the chunk's own.
    pub fn covered(&self) -> &CloneBitmap {
        self.bitmap.as_deref().unwrap_or(&CloneBitmap::ALL)
    }

    /// Whether all blocks of a range are the chunk's own.
    pub fn covers(&self, range: ChunkRange) -> bool {
        self.bitmap.as_ref().is_none_or(|bitmap| bitmap.gaps(range).next().is_none())
    }

    /// Returns [`History::changed`] after a range was changed in `era`.
    pub fn marked(&self, range: ChunkRange, era: Era) -> [Era; 8] {
        let mut changed = self.changed;
        changed
            [(range.offset() / EIGHTH_BYTES) as usize..range.end().div_ceil(EIGHTH_BYTES) as usize]
            .fill(era);
        changed
    }

    /// Adds the changes of the previous map, which is dropped.
    pub fn absorb(&mut self, previous: &Self) {
        let both = self.change_bits.as_ref().zip(previous.change_bits.as_ref());
        self.change_bits = both.map(|(own, previous)| Box::new(own.union(previous)));
    }

    /// One bit for each eighth that was changed after a snapshot.
    pub fn changed_after(&self, base: Era) -> u8 {
        self.changed.iter().rev().fold(0, |bits, era| bits << 1 | u8::from(*era > base))
    }

    /// Appends the history.
    pub fn encode(&self, out: &mut Vec<u8>) {
        let has_eras = self.since != Era::FIRST || self.changed != [Era::FIRST; 8];
        out.put_u8(
            (ERAS * u8::from(has_eras))
                | (BITMAP * u8::from(self.bitmap.is_some()))
                | (CHANGE_BITS * u8::from(self.change_bits.is_some()))
                | (CODED * u8::from(self.coded.is_some())),
        );
        if has_eras {
            out.put_u64_le(self.since.get());
            self.changed.iter().for_each(|era| out.put_u64_le(era.get()));
        }
        if let Some(bitmap) = &self.bitmap {
            match **bitmap {
                CloneBitmap::NONE => out.put_u8(0),
                CloneBitmap::ALL => out.put_u8(1),
                CloneBitmap(words) => {
                    out.put_u8(2);
                    words.into_iter().for_each(|word| out.put_u64_le(word));
                }
            }
        }
        if let Some(bits) = &self.change_bits {
            bits.0.iter().for_each(|word| out.put_u64_le(*word));
        }
        if let Some(coded) = &self.coded {
            coded.stripe.encode(out);
            coded.blocks.encode(out);
        }
    }

    /// Takes a history from the front of `body`.
    ///
    /// # Errors
    /// The reason, if it is not valid.
    pub fn decode(body: &mut &[u8]) -> Result<Self, String> {
        let short = |_| "map is too short".to_owned();
        let flags = body.try_get_u8().map_err(short)?;
        if flags & !(ERAS | BITMAP | CHANGE_BITS | CODED) != 0 {
            return Err(format!(
                "map has unknown content, upgrade this chunkserver: flags={flags}"
            ));
        }

        let mut history = Self::PLAIN;
        if flags & ERAS != 0 {
            for era in std::iter::once(&mut history.since).chain(&mut history.changed) {
                *era = Era::new(body.try_get_u64_le().map_err(short)?);
            }
        }
        if flags & BITMAP != 0 {
            history.bitmap = Some(Box::new(match body.try_get_u8().map_err(short)? {
                0 => CloneBitmap::NONE,
                1 => CloneBitmap::ALL,
                2 if body.len() >= size_of::<CloneBitmap>() => {
                    CloneBitmap(std::array::from_fn(|_| body.get_u64_le()))
                }
                form => {
                    return Err(format!("cover is not valid: form={form} bytes={}", body.len()));
                }
            }));
        }
        if flags & CHANGE_BITS != 0 {
            let mut bits = ChangeBits::NONE;
            for word in &mut bits.0 {
                *word = body.try_get_u64_le().map_err(short)?;
            }
            history.change_bits = Some(Box::new(bits));
        }
        if flags & CODED != 0 {
            let stripe = Stripe::decode(body).map_err(short)?;
            let blocks = BlockSet::decode(body).map_err(short)?;
            if blocks == BlockSet::EMPTY || blocks.rows().0 & !stripe.rows.0 != 0 {
                return Err(format!("coded blocks do not fit their stripe: stripe={}", stripe.id));
            }
            history.coded = Some(Box::new(Coded { stripe, blocks }));
        }
        Ok(history)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn golden_bytes() {
        let mut history = History::new(Era::new(5), true);
        history.changed =
            history.marked(ChunkRange::new(2 * EIGHTH_BYTES - 1, 2).expect("inside"), Era::new(4));
        assert_eq!([3, 4].map(|base| history.changed_after(Era::new(base))), [0b110, 0]);
        let mut bytes = Vec::new();
        history.encode(&mut bytes);
        assert_eq!(
            bytes,
            [&[3], [5, 0, 4, 4, 0, 0, 0, 0, 0].map(u64::to_le_bytes).as_flattened(), &[0]].concat()
        );
        assert_eq!(History::decode(&mut &bytes[..]), Ok(history));
        assert!((0..bytes.len()).all(|end| History::decode(&mut &bytes[..end]).is_err()));
    }

    #[test]
    fn golden_bytes_of_coded_blocks() {
        use crate::store::stripe::{Rows, StripeId};
        let mut blocks = BlockSet::EMPTY;
        blocks.0[4] = 0x0102;
        let stripe = Stripe { id: StripeId(9), rows: Rows(0b10), hash: [7; 16] };
        let history = History { coded: Some(Box::new(Coded { stripe, blocks })), ..History::PLAIN };

        let mut bytes = Vec::new();
        history.encode(&mut bytes);
        let head = [9u64, 2].map(u64::to_le_bytes);
        assert_eq!(
            bytes,
            [&[8], head.as_flattened(), &[7; 16], &[0; 8], &[2, 1], &[0; 502]].concat()
        );
        assert_eq!(History::decode(&mut &bytes[..]), Ok(history));
        bytes[9] = 0b01;
        assert!(History::decode(&mut &bytes[..]).is_err(), "the stripe lacks their row");
    }

    #[test]
    fn golden_bytes_of_change_bits() {
        let mut bits = ChangeBits::NONE;
        bits.add(ChunkRange::new(9 * 4096, 1).expect("inside"));
        let history = History { change_bits: Some(Box::new(bits)), ..History::PLAIN };
        let mut bytes = Vec::new();
        history.encode(&mut bytes);
        assert_eq!(bytes, [&[4, 0, 2][..], &[0; 510]].concat());
        assert_eq!(History::decode(&mut &bytes[..]), Ok(history));
        assert!(History::decode(&mut &bytes[..512]).is_err());
    }
}
