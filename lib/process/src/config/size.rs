//! Sizes in config files: all forms that [`ByteSize`] reads, and a plain number of bytes. Use
//! `#[serde(with = "…::config::size")]` for a [`ByteSize`] field, and `#[serde(deserialize_with =
//! "…::config::size::text")]` for a text that is parsed later.

use super::TextOrNumber;
use serde::{Deserializer, Serializer};
use spline_types::ByteSize;

const UNITS: [(&str, u32); 4] = [("TiB", 40), ("GiB", 30), ("MiB", 20), ("KiB", 10)];
const EXPECTED: &str = "a size such as 10G or 512MiB";

/// For serde: the exact size, in the largest unit that divides it.
///
/// # Errors
/// Those of the serializer.
pub fn serialize<S: Serializer>(size: &ByteSize, serializer: S) -> Result<S::Ok, S::Error> {
    serializer.serialize_str(&exact(*size))
}

/// For serde.
///
/// # Errors
/// If it is neither a number nor a size as [`ByteSize`] reads it.
pub fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<ByteSize, D::Error> {
    let number = |bytes| Ok(ByteSize(bytes));
    deserializer.deserialize_any(TextOrNumber { expected: EXPECTED, text: str::parse, number })
}

/// For serde: a size as text, in the form that [`serialize`] writes.
///
/// # Errors
/// As [`deserialize`].
pub fn text<'de, D: Deserializer<'de>>(deserializer: D) -> Result<String, D::Error> {
    let number = |bytes| Ok(exact(ByteSize(bytes)));
    deserializer.deserialize_any(TextOrNumber { expected: EXPECTED, text: written, number })
}

/// Converts a size to the form that [`serialize`] writes, because earlier releases read fewer
/// forms. Also a `value_parser` for flags.
///
/// # Errors
/// If [`ByteSize`] can not read it.
pub fn written(text: &str) -> Result<String, String> {
    text.parse().map(exact)
}

fn exact(size: ByteSize) -> String {
    match UNITS.iter().find(|(_, shift)| size.0 > 0 && size.0.is_multiple_of(1 << shift)) {
        Some((unit, shift)) => format!("{}{unit}", size.0 >> shift),
        None => size.0.to_string(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sizes_are_written_exactly() {
        for (bytes, text) in
            [(0, "0"), (4096, "4KiB"), (10 << 30, "10GiB"), ((10 << 30) + 1, "10737418241")]
        {
            assert_eq!(exact(ByteSize(bytes)), text);
            assert_eq!(text.parse(), Ok(ByteSize(bytes)));
        }
    }
}
