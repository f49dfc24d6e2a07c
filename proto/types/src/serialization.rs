//! With the feature `serde`: ids are written as their numbers, and names and policies as their
//! text. The metadata is stored in these forms, so they must never change.

use crate::*;
use serde::{Deserialize, Deserializer, Serialize, Serializer, de::Error as _};

macro_rules! as_number {
    ($($name:ident::$new:ident),*) => {$(
        impl Serialize for $name {
            fn serialize<S: Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
                self.get().serialize(to)
            }
        }

        impl<'a> Deserialize<'a> for $name {
            fn deserialize<D: Deserializer<'a>>(from: D) -> Result<Self, D::Error> {
                Deserialize::deserialize(from).map(Self::$new)
            }
        }
    )*};
}

macro_rules! as_text {
    ($($name:ident),*) => {$(
        impl Serialize for $name {
            fn serialize<S: Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
                to.collect_str(self)
            }
        }

        impl<'a> Deserialize<'a> for $name {
            fn deserialize<D: Deserializer<'a>>(from: D) -> Result<Self, D::Error> {
                String::deserialize(from)?.parse().map_err(D::Error::custom)
            }
        }
    )*};
}

as_number!(VolumeId::new, CopysetId::new, ChunkserverId::new, SegmentIndex::new, Epoch::new);
as_number!(Era::new, Level::new, PoolId::new, TenantId::new, ReplicaId::from_raw);
as_text!(DiskClass, PoolName, SnapshotName, VolumeName, LimitChanges);
as_text!(MoveRecord, OnUnavailable, TenantName, VolumeLimits, LabelChange);

impl Serialize for BlockSize {
    fn serialize<S: Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
        self.bytes().serialize(to)
    }
}

impl<'a> Deserialize<'a> for BlockSize {
    fn deserialize<D: Deserializer<'a>>(from: D) -> Result<Self, D::Error> {
        let bytes = u32::deserialize(from)?;
        Self::from_bytes(bytes).ok_or_else(|| {
            D::Error::custom(format!("not a block size: value={bytes}; use 512 or 4096"))
        })
    }
}
