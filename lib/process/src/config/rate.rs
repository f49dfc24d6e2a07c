//! Data per second: a size, which `/s` may follow. Use with `#[serde(with = "…::config::rate")]`.

use super::TextOrNumber;
pub use super::size::serialize;
use serde::Deserializer;
use spline_types::ByteSize;

const REMEDY: &str = "write 100M for 100 MiB/s, or 12M for 100 Mbit/s";

/// Reads a rate. Also a `value_parser` for flags.
///
/// # Errors
/// If it is not a size, or is written as bits are, which would be taken for eight times as much.
pub fn parse(text: &str) -> Result<ByteSize, String> {
    let size = text.trim().strip_suffix("/s").unwrap_or(text.trim());
    if is_bits(size) {
        Err(format!("a rate counts bytes, not bits: value={text:?}; {REMEDY}"))
    } else {
        size.parse()
    }
}

fn is_bits(size: &str) -> bool {
    let unit = size.trim().trim_start_matches(|c: char| !c.is_ascii_alphabetic());
    (unit.starts_with(char::is_uppercase) && unit.ends_with('b'))
        || ["bit", "bits", "bps"].iter().any(|end| unit.ends_with(end))
}

/// A warning for each rate in a config file that is written as bits are.
pub(super) fn warnings(text: &str) -> impl Iterator<Item = String> {
    text.lines().filter_map(|line| {
        let (key, value) = line.split('#').next()?.split_once('=')?;
        let (key, value) = (key.trim(), value.trim().trim_matches(['"', '\'']));
        let is_rate = key.ends_with("rate") || key == "bandwidth";
        let size = value.parse::<ByteSize>().ok().filter(|_| is_rate && is_bits(value))?;
        Some(format!(
            "a rate counts bytes, not bits, so this is {size}/s: {key}={value:?}; {REMEDY}"
        ))
    })
}

/// For serde. `100Mb` counts bytes, with a warning, because a server must start with the file of an
/// earlier release.
///
/// # Errors
/// If it is neither a number nor a size, nor a rate as [`parse`] reads it.
pub fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<ByteSize, D::Error> {
    let text = |text: &str| text.parse().or_else(|_| parse(text));
    let number = |bytes| Ok(ByteSize(bytes));
    deserializer.deserialize_any(TextOrNumber { expected: "a rate such as 100M", text, number })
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

    #[test]
    fn a_file_of_an_earlier_release_keeps_its_meaning() {
        #[derive(serde::Deserialize)]
        struct Rates {
            #[serde(with = "super")]
            task_rate: ByteSize,
        }

        let text =
            "task_rate = '100Mb' # line\ncache = '1Gb'\nbandwidth = '1MB'\n# scrub_rate = '1Mb'\n";
        assert_eq!(toml::from_str::<Rates>(text).expect("reads").task_rate, ByteSize(100 << 20));
        let said: Vec<_> = warnings(text).collect();
        assert!(
            matches!(&said[..], [one] if one.contains("100 MiB/s: task_rate=\"100Mb\"")),
            "{said:?}"
        );
    }
}
