//! How ids and names are written in JSON. `spline_types` does not define a serialisation, so this
//! module does it for commands and tables.
//!
//! Called by serde's derives (`#[serde(with = "…")]`). Must never know: what is written.

use serde::{Deserialize, Deserializer, Serialize, Serializer, de::Error as _};

/// An id, and the number that represents it.
pub(crate) trait Id: Copy {
    /// The number.
    type Raw: Serialize + for<'a> Deserialize<'a>;
    /// To the number.
    fn raw(self) -> Self::Raw;
    /// From the number.
    fn wrap(raw: Self::Raw) -> Self;
}

macro_rules! ids {
    ($($name:ident: $raw:ty),*) => {$(
        impl Id for spline_types::$name {
            type Raw = $raw;
            fn raw(self) -> $raw {
                self.get()
            }
            fn wrap(raw: $raw) -> Self {
                Self::new(raw)
            }
        }
    )*};
}

ids!(VolumeId: u64, CopysetId: u32, ChunkserverId: u32, SegmentIndex: u32);
ids!(Epoch: u64, Era: u64, Level: u32, PoolId: u32, TenantId: u16);

impl Id for spline_types::ReplicaId {
    type Raw = u64;
    fn raw(self) -> u64 {
        self.get()
    }
    fn wrap(raw: u64) -> Self {
        Self::from_raw(raw)
    }
}

/// One id, as a number.
pub(crate) mod id {
    use super::*;

    pub(crate) fn serialize<T: Id, S: Serializer>(id: &T, to: S) -> Result<S::Ok, S::Error> {
        id.raw().serialize(to)
    }

    pub(crate) fn deserialize<'a, T: Id, D: Deserializer<'a>>(from: D) -> Result<T, D::Error> {
        T::Raw::deserialize(from).map(T::wrap)
    }
}

/// Several ids, as an array of numbers.
pub(crate) mod ids {
    use super::*;

    pub(crate) fn serialize<'i, T, C, S>(list: &'i C, to: S) -> Result<S::Ok, S::Error>
    where
        T: Id + 'i,
        &'i C: IntoIterator<Item = &'i T>,
        S: Serializer,
    {
        to.collect_seq(list.into_iter().map(|id| id.raw()))
    }

    pub(crate) fn deserialize<'a, T, C, D>(from: D) -> Result<C, D::Error>
    where
        T: Id,
        C: FromIterator<T>,
        D: Deserializer<'a>,
    {
        Ok(Vec::<T::Raw>::deserialize(from)?.into_iter().map(T::wrap).collect())
    }
}

/// Values in the text form that they are displayed in and parsed from: names and policies.
pub(crate) mod text {
    use super::*;
    use std::fmt::Display;
    use std::str::FromStr;

    pub(crate) fn serialize<T: Display, S: Serializer>(
        value: &T,
        to: S,
    ) -> Result<S::Ok, S::Error> {
        to.collect_str(value)
    }

    pub(crate) fn deserialize<'a, T, D>(from: D) -> Result<T, D::Error>
    where
        T: FromStr<Err = String>,
        D: Deserializer<'a>,
    {
        String::deserialize(from)?.parse().map_err(D::Error::custom)
    }
}

/// Like [`text`], or null.
pub(crate) mod optional_text {
    use super::*;
    use std::str::FromStr;

    pub(crate) fn serialize<T: ToString, S: Serializer>(
        value: &Option<T>,
        to: S,
    ) -> Result<S::Ok, S::Error> {
        value.as_ref().map(T::to_string).serialize(to)
    }

    pub(crate) fn deserialize<'a, T: FromStr<Err = String>, D: Deserializer<'a>>(
        from: D,
    ) -> Result<Option<T>, D::Error> {
        Option::<String>::deserialize(from)?
            .map(|text| text.parse().map_err(D::Error::custom))
            .transpose()
    }
}

/// Like [`text`], an array of them.
pub(crate) mod texts {
    use super::*;
    use std::str::FromStr;

    pub(crate) fn serialize<T: ToString, S: Serializer>(
        all: &[T],
        to: S,
    ) -> Result<S::Ok, S::Error> {
        to.collect_seq(all.iter().map(T::to_string))
    }

    pub(crate) fn deserialize<'a, T: FromStr<Err = String>, D: Deserializer<'a>>(
        from: D,
    ) -> Result<Vec<T>, D::Error> {
        let all = Vec::<String>::deserialize(from)?;
        all.iter().map(|text| text.parse().map_err(D::Error::custom)).collect()
    }
}

/// A block size, in bytes.
pub(crate) mod block_size {
    use super::*;
    use spline_types::BlockSize;

    pub(crate) fn serialize<S: Serializer>(size: &BlockSize, to: S) -> Result<S::Ok, S::Error> {
        size.bytes().serialize(to)
    }

    pub(crate) fn deserialize<'a, D: Deserializer<'a>>(from: D) -> Result<BlockSize, D::Error> {
        let bytes = u32::deserialize(from)?;
        BlockSize::from_bytes(bytes).ok_or_else(|| {
            D::Error::custom(format!("not a block size: value={bytes}; use 512 or 4096"))
        })
    }
}

/// Opaque bytes, as hexadecimal text.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Hex(pub(crate) Vec<u8>);

impl Serialize for Hex {
    fn serialize<S: Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
        to.serialize_str(&self.0.iter().map(|byte| format!("{byte:02x}")).collect::<String>())
    }
}

impl<'a> Deserialize<'a> for Hex {
    fn deserialize<D: Deserializer<'a>>(from: D) -> Result<Self, D::Error> {
        let text = String::deserialize(from)?;
        let refuse = || D::Error::custom("not hexadecimal text");
        if !text.len().is_multiple_of(2) {
            return Err(refuse());
        }
        let digit = |d: u8| (d as char).to_digit(16).map(|d| d as u8);
        text.as_bytes()
            .chunks_exact(2)
            .map(|pair| Some(digit(pair[0])? << 4 | digit(pair[1])?))
            .collect::<Option<Vec<u8>>>()
            .map(Hex)
            .ok_or_else(refuse)
    }
}
