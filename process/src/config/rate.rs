//! Data per second: a size, which `/s` may follow. Use with `#[serde(with = "…::config::rate")]`.

use super::TextOrNumber;
pub use super::size::serialize;
use serde::Deserializer;
use spline_types::ByteSize;

/// Reads a rate. Also a `value_parser` for flags.
///
/// # Errors
/// If it is not a size, or is written as bits are, which would be taken for eight times as much.
pub fn parse(text: &str) -> Result<ByteSize, String> {
    let size = text.trim().strip_suffix("/s").unwrap_or(text.trim());
    let unit = size.trim_start_matches(|c: char| !c.is_ascii_alphabetic());
    let is_bits = (unit.starts_with(char::is_uppercase) && unit.ends_with('b'))
        || ["bit", "bits", "bps"].iter().any(|end| unit.ends_with(end));
    match is_bits {
        true => Err(format!(
            "a rate counts bytes, not bits: value={text:?}; write 100M for 100 MiB/s, or 12M for 100 Mbit/s"
        )),
        false => size.parse(),
    }
}

/// For serde.
///
/// # Errors
/// If it is neither a number nor a rate as [`parse`] reads it.
pub fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<ByteSize, D::Error> {
    let number = |bytes| Ok(ByteSize(bytes));
    deserializer.deserialize_any(TextOrNumber { expected: "a rate such as 100M", text: parse, number })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bits_are_not_taken_for_bytes() {
        for text in ["100M", "100MB", "100mb", "100 MiB/s", "100M/s", "104857600"] {
            assert_eq!(parse(text), Ok(ByteSize(100 << 20)), "{text}");
        }
        for text in ["100Mb", "1 Gb/s", "100Mib", "100Mbit", "100mbit/s", "100Mbps"] {
            assert!(parse(text).expect_err(text).contains("not bits"), "{text}");
        }
        assert!(parse("100M/min").is_err());
    }
}
