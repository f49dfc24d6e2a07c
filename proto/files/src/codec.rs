//! The encoding of messages and rows. A number is LEB128. Bytes, texts and lists begin with their
//! length. A struct is its fields in order, and an enum begins with the tag of its variant.
//!
//! `guest_cannot_crash_us`: no length is believed before its bytes are seen.

use crate::limits::{LIST_ITEMS_MAX, TEXT_BYTES_MAX};
use bytes::{Buf, Bytes};

/// Bytes of at least this length are passed on without a copy.
const SHARED_BYTES_MIN: usize = 16 << 10;
/// Room for most messages and rows, bytes.
const USUAL_BYTES: usize = 192;
const DIGIT_BITS: usize = 7;
const MORE_DIGITS: u8 = 1 << DIGIT_BITS;

/// The bytes are not what they should be. Names the part that is wrong.
#[derive(thiserror::Error, Clone, Copy, PartialEq, Eq, Debug)]
#[error("malformed {0}")]
pub struct Malformed(pub &'static str);

/// Collects an encoding.
#[derive(Debug)]
pub struct Encoder {
    parts: Vec<Bytes>,
    tail: Vec<u8>,
}

impl Encoder {
    fn of(value: &impl Codec) -> Self {
        let mut out = Self { parts: Vec::new(), tail: Vec::with_capacity(USUAL_BYTES) };
        value.encode(&mut out);
        out
    }

    /// Appends what [`Bytes`] decodes.
    pub fn put_slice(&mut self, bytes: &[u8]) {
        (bytes.len() as u64).encode(self);
        self.tail.extend_from_slice(bytes);
    }
}

/// A value with an encoding.
pub trait Codec: Sized {
    /// Appends the encoding.
    fn encode(&self, out: &mut Encoder);

    /// Takes a value from the front of `input`.
    ///
    /// # Errors
    /// If there is none.
    fn decode(input: &mut Bytes) -> Result<Self, Malformed>;

    /// The encoding in parts, which share large data with the value.
    fn to_parts(&self) -> Vec<Bytes> {
        let Encoder { mut parts, tail } = Encoder::of(self);
        parts.push(tail.into());
        parts
    }

    /// The encoding, without spare room.
    fn to_bytes(&self) -> Bytes {
        let Encoder { parts, tail } = Encoder::of(self);
        if parts.is_empty() {
            return Bytes::copy_from_slice(&tail);
        }
        [parts.concat(), tail].concat().into()
    }

    /// Decodes all of `input`.
    ///
    /// # Errors
    /// If it is not exactly one value.
    fn from_bytes(mut input: Bytes) -> Result<Self, Malformed> {
        let value = Self::decode(&mut input)?;
        if input.is_empty() { Ok(value) } else { Err(Malformed("end")) }
    }
}

impl Codec for u64 {
    #[inline]
    fn encode(&self, out: &mut Encoder) {
        let mut rest = *self;
        while rest >= Self::from(MORE_DIGITS) {
            out.tail.push(rest as u8 | MORE_DIGITS);
            rest >>= DIGIT_BITS;
        }
        out.tail.push(rest as u8);
    }

    #[inline]
    fn decode(input: &mut Bytes) -> Result<Self, Malformed> {
        let mut value = 0;
        for (at, &byte) in input.iter().enumerate() {
            let (digit, shift) = (Self::from(byte & !MORE_DIGITS), at * DIGIT_BITS);
            if shift >= Self::BITS as usize || digit << shift >> shift != digit {
                break;
            }
            value |= digit << shift;
            if byte < MORE_DIGITS {
                input.advance(at + 1);
                return Ok(value);
            }
        }
        Err(Malformed("number"))
    }
}

impl Codec for u32 {
    fn encode(&self, out: &mut Encoder) {
        u64::from(*self).encode(out);
    }

    fn decode(input: &mut Bytes) -> Result<Self, Malformed> {
        u64::decode(input)?.try_into().map_err(|_| Malformed("number"))
    }
}

impl Codec for i64 {
    fn encode(&self, out: &mut Encoder) {
        self.cast_unsigned().encode(out);
    }

    fn decode(input: &mut Bytes) -> Result<Self, Malformed> {
        u64::decode(input).map(u64::cast_signed)
    }
}

impl Codec for bool {
    fn encode(&self, out: &mut Encoder) {
        u64::from(*self).encode(out);
    }

    fn decode(input: &mut Bytes) -> Result<Self, Malformed> {
        match u64::decode(input)? {
            0 => Ok(false),
            1 => Ok(true),
            _ => Err(Malformed("flag")),
        }
    }
}

impl Codec for Bytes {
    fn encode(&self, out: &mut Encoder) {
        if self.len() < SHARED_BYTES_MIN {
            return out.put_slice(self);
        }
        (self.len() as u64).encode(out);
        out.parts.extend([std::mem::take(&mut out.tail).into(), self.clone()]);
    }

    fn decode(input: &mut Bytes) -> Result<Self, Malformed> {
        let length = u32::decode(input)? as usize;
        if length > input.len() {
            return Err(Malformed("length"));
        }
        if length >= SHARED_BYTES_MIN {
            return Ok(input.split_to(length));
        }

        // A short slice would keep a whole read buffer alive.
        let copy = Self::copy_from_slice(&input[..length]);
        input.advance(length);
        Ok(copy)
    }
}

/// Texts reach logs and terminals, so they are cut to their limit, and lose control characters.
impl Codec for String {
    fn encode(&self, out: &mut Encoder) {
        out.put_slice(&self.as_bytes()[..self.floor_char_boundary(TEXT_BYTES_MAX)]);
    }

    fn decode(input: &mut Bytes) -> Result<Self, Malformed> {
        let bytes = Bytes::decode(input)?;
        let text = str::from_utf8(&bytes).ok().filter(|text| text.len() <= TEXT_BYTES_MAX);
        Ok(text.ok_or(Malformed("text"))?.replace(char::is_control, "?"))
    }
}

impl<T: Codec> Codec for Option<T> {
    fn encode(&self, out: &mut Encoder) {
        self.is_some().encode(out);
        self.iter().for_each(|value| value.encode(out));
    }

    fn decode(input: &mut Bytes) -> Result<Self, Malformed> {
        bool::decode(input)?.then(|| T::decode(input)).transpose()
    }
}

impl<T: Codec, E: Codec> Codec for Result<T, E> {
    fn encode(&self, out: &mut Encoder) {
        self.is_err().encode(out);
        match self {
            Ok(value) => value.encode(out),
            Err(error) => error.encode(out),
        }
    }

    fn decode(input: &mut Bytes) -> Result<Self, Malformed> {
        if bool::decode(input)? { E::decode(input).map(Err) } else { T::decode(input).map(Ok) }
    }
}

impl<T: Codec> Codec for Vec<T> {
    fn encode(&self, out: &mut Encoder) {
        debug_assert!(self.len() <= LIST_ITEMS_MAX);
        (self.len() as u64).encode(out);
        self.iter().for_each(|item| item.encode(out));
    }

    fn decode(input: &mut Bytes) -> Result<Self, Malformed> {
        let count = u32::decode(input)? as usize;
        if count > LIST_ITEMS_MAX {
            return Err(Malformed("list"));
        }
        (0..count).map(|_| T::decode(input)).collect()
    }
}

/// Declares a struct, a number type or an enum, with its [`Codec`]. The order of fields and the
/// tags of variants are the format. The one field of a tuple variant needs a name too.
#[macro_export]
macro_rules! coded {
    ($(#[$meta:meta])* $vis:vis struct $name:ident($inner_vis:vis $inner:ty);) => {
        $(#[$meta])*
        #[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default)]
        $vis struct $name($inner_vis $inner);

        impl $crate::codec::Codec for $name {
            fn encode(&self, out: &mut $crate::codec::Encoder) {
                $crate::codec::Codec::encode(&self.0, out);
            }

            fn decode(input: &mut ::bytes::Bytes) -> $crate::codec::Decoded<Self> {
                $crate::codec::Codec::decode(input).map(Self)
            }
        }
    };
    (
        $(#[$meta:meta])* $vis:vis struct $name:ident {
            $($(#[$field_meta:meta])* $field_vis:vis $field:ident: $type:ty),* $(,)?
        }
    ) => {
        $(#[$meta])*
        #[derive(Clone, PartialEq, Eq, Debug)]
        #[allow(missing_docs, reason = "most fields have their names from POSIX")]
        $vis struct $name { $($(#[$field_meta])* $field_vis $field: $type),* }

        impl $crate::codec::Codec for $name {
            fn encode(&self, out: &mut $crate::codec::Encoder) {
                $($crate::codec::Codec::encode(&self.$field, out);)*
            }

            fn decode(input: &mut ::bytes::Bytes) -> $crate::codec::Decoded<Self> {
                Ok(Self { $($field: $crate::codec::Codec::decode(input)?),* })
            }
        }
    };
    (
        $(#[$meta:meta])* $vis:vis enum $name:ident {
            $(
                $(#[$variant_meta:meta])* $variant:ident
                $(($only:ident: $only_type:ty))?
                $({ $($field:ident: $type:ty),* $(,)? })?
                = $tag:literal
            ),* $(,)?
        }
    ) => {
        $(#[$meta])*
        #[derive(Clone, PartialEq, Eq, Debug)]
        #[allow(missing_docs, reason = "most variants have their names from POSIX")]
        $vis enum $name {
            $($(#[$variant_meta])* $variant $(($only_type))? $({ $($field: $type),* })?),*
        }

        impl $crate::codec::Codec for $name {
            fn encode(&self, out: &mut $crate::codec::Encoder) {
                match self {
                    $(Self::$variant $(($only))? $({ $($field),* })? => {
                        <u64 as $crate::codec::Codec>::encode(&$tag, out);
                        $($crate::codec::Codec::encode($only, out);)?
                        $($($crate::codec::Codec::encode($field, out);)*)?
                    })*
                }
            }

            fn decode(input: &mut ::bytes::Bytes) -> $crate::codec::Decoded<Self> {
                match <u64 as $crate::codec::Codec>::decode(input)? {
                    $($tag => Ok(Self::$variant
                        $((<$only_type as $crate::codec::Codec>::decode(input)?))?
                        $({ $($field: $crate::codec::Codec::decode(input)?),* })?
                    ),)*
                    _ => Err($crate::codec::Malformed(stringify!($name))),
                }
            }
        }
    };
}

/// The result of decoding.
pub type Decoded<T> = Result<T, Malformed>;
