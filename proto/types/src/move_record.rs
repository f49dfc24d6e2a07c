//! What a volume remembers of moves: where its content came from, and where it has gone. The record
//! lies with the volume, so every host that can open the volume finds it (`one_valid_copy`).
//!
//! Versions of its text, newest first. A volume that never took part in a move has none.
//!
//! 1: the version, then the fields of an [`Origin`], of a [`Redirect`], or of both, as `key=value`.

use crate::{BlockSize, Epoch, VolumeName};
use std::fmt;
use std::ops::RangeInclusive;
use std::str::FromStr;

const VERSION: &str = "1";

/// A random number that both ends of one move carry. A name alone may go to another volume.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct MoveId(pub u64);

/// The record of one volume.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct MoveRecord {
    /// Set if it is, or was, the destination of a move.
    pub origin: Option<Box<Origin>>,
    /// Set if it has moved. Its own content is stale.
    pub redirect: Option<Box<Redirect>>,
}

/// The move that fills a volume, or has filled it.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Origin {
    /// The source.
    pub from: VolumeName,
    /// The move.
    pub id: MoveId,
    /// The source is known to lead here.
    pub is_complete: bool,
}

/// Where a volume has gone. Storing this is the switch of a move.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Redirect {
    /// The destination.
    pub to: VolumeName,
    /// The move.
    pub id: MoveId,
    /// The last run of the source. Only its exports may send their unanswered writes again.
    pub run: RangeInclusive<Epoch>,
    /// The session of the destination that continues this run.
    pub next_epoch: Epoch,
    /// What guests were told of the source.
    pub disk: DiskTraits,
}

/// What a guest learns of its disk only once, and so must stay the same under one name.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct DiskTraits {
    /// The smallest block that it addresses.
    pub block_size: BlockSize,
    /// Writes are durable only after a flush.
    pub volatile_cache: bool,
    /// Seeks are slow.
    pub rotational: bool,
    /// The smallest discard that gives space back, bytes.
    pub discard_bytes: u32,
}

impl MoveRecord {
    /// The source of a move that has not been seen to reach its switch.
    pub fn incomplete_from(&self) -> Option<&VolumeName> {
        self.origin.as_ref().filter(|origin| !origin.is_complete).map(|origin| &origin.from)
    }

    /// Whether the volume is the destination of this move.
    pub fn is_destination_of(&self, id: MoveId) -> bool {
        self.origin.as_ref().is_some_and(|origin| origin.id == id)
    }

    /// Checks that the volume's own content is valid.
    ///
    /// # Errors
    /// Why it is not, with the remedy.
    pub fn ensure_valid(&self, name: &VolumeName) -> Result<(), String> {
        match (&self.redirect, self.incomplete_from()) {
            (Some(redirect), _) => Err(format!(
                "the volume has moved, use its new name: name={name} moved_to={}",
                redirect.to
            )),
            (None, Some(from)) => Err(format!(
                "the volume is the destination of a move that is not finished; to finish it, run \
                 spline volume move {from} {name}: source={from}"
            )),
            (None, None) => Ok(()),
        }
    }
}

impl fmt::Display for MoveRecord {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if *self != Self::default() {
            f.write_str(VERSION)?;
        }
        if let Some(Origin { from, id, is_complete }) = self.origin.as_deref() {
            write!(f, " from={from} id={} complete={is_complete}", id.0)?;
        }
        if let Some(Redirect { to, id, run, next_epoch, disk }) = self.redirect.as_deref() {
            let (id, since, epoch) = (id.0, run.start(), run.end());
            write!(f, " to={to} id={id} since={since} epoch={epoch} next={next_epoch} {disk}")?;
        }
        Ok(())
    }
}

impl fmt::Display for DiskTraits {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { block_size, volatile_cache, rotational, discard_bytes } = self;
        write!(
            f,
            "block_size={} volatile_cache={volatile_cache} rotational={rotational} \
             discard_bytes={discard_bytes}",
            block_size.bytes()
        )
    }
}

impl FromStr for MoveRecord {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let record = match text.split_once(' ') {
            None if text.is_empty() => Some(Self::default()),
            Some((VERSION, rest)) => Fields(rest).record(),
            _ => None,
        };
        record.ok_or_else(|| {
            format!(
                "the record of a move is not understood; if a newer build of Spline wrote it, use \
                 that build: record={text:?} known_version={VERSION}"
            )
        })
    }
}

impl FromStr for DiskTraits {
    type Err = ();

    fn from_str(text: &str) -> Result<Self, ()> {
        Fields(text).disk().ok_or(())
    }
}

/// The fields that are not read yet.
struct Fields<'a>(&'a str);

impl Fields<'_> {
    /// Reads the next field, if it has this key.
    fn take<T: FromStr>(&mut self, key: &str) -> Option<T> {
        let (field, rest) = self.0.split_once(' ').unwrap_or((self.0, ""));
        let value = field.strip_prefix(key)?.strip_prefix('=')?.parse().ok()?;
        self.0 = rest;
        Some(value)
    }

    fn record(&mut self) -> Option<MoveRecord> {
        let mut record = MoveRecord::default();
        if let Some(from) = self.take("from") {
            let (id, is_complete) = (MoveId(self.take("id")?), self.take("complete")?);
            record.origin = Some(Box::new(Origin { from, id, is_complete }));
        }
        if let Some(to) = self.take("to") {
            record.redirect = Some(Box::new(Redirect {
                to,
                id: MoveId(self.take("id")?),
                run: Epoch::new(self.take("since")?)..=Epoch::new(self.take("epoch")?),
                next_epoch: Epoch::new(self.take("next")?),
                disk: self.disk()?,
            }));
        }
        self.0.is_empty().then_some(record)
    }

    fn disk(&mut self) -> Option<DiskTraits> {
        Some(DiskTraits {
            block_size: BlockSize::from_bytes(self.take("block_size")?)?,
            volatile_cache: self.take("volatile_cache")?,
            rotational: self.take("rotational")?,
            discard_bytes: self.take("discard_bytes")?,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ORIGIN: &str = "from=file:/srv/a id=7 complete=false";
    const REDIRECT: &str = "to=rbd:vms/c id=8 since=3 epoch=5 next=1 block_size=4096 \
                            volatile_cache=false rotational=true discard_bytes=65536";

    #[test]
    fn golden_records() {
        let both = format!("1 {ORIGIN} {REDIRECT}");
        for text in ["", &format!("1 {ORIGIN}"), &format!("1 {REDIRECT}"), &both] {
            assert_eq!(text.parse::<MoveRecord>().expect(text).to_string(), text);
        }

        let record: MoveRecord = both.parse().expect("is known");
        assert!(record.is_destination_of(MoveId(7)) && record.incomplete_from().is_some());
        let Redirect { id, run, next_epoch, .. } = *record.redirect.expect("has one");
        assert_eq!((id.0, run.start().get(), run.end().get(), next_epoch.get()), (8, 3, 5, 1));
    }

    #[test]
    fn what_is_not_understood_never_counts_as_no_record() {
        for text in ["1", "1 to=b", "1 to=!", &format!("2 {ORIGIN}"), &format!("1 {ORIGIN} a=b")] {
            let error = text.parse::<MoveRecord>().expect_err(text);
            assert!(error.contains("known_version=1"), "{error}");
        }
    }
}
