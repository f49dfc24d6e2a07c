//! Durations in config files, in all forms that [`spline_types::duration`] reads. Use with
//! `#[serde(with = "…::config::duration")]`. For a key whose name contains its unit, use
//! `#[serde(deserialize_with = "…::config::duration::in_seconds")]` or `in_millis`.

use super::TextOrNumber;
use serde::{Deserializer, Serializer};
use spline_types::duration;
use std::time::Duration;

const EXPECTED: &str = "a duration such as 300ms, 10s or 1h30min";

/// For serde.
///
/// # Errors
/// Those of the serializer.
pub fn serialize<S: Serializer>(duration: &Duration, serializer: S) -> Result<S::Ok, S::Error> {
    serializer.serialize_str(&duration::format(*duration))
}

/// For serde.
///
/// # Errors
/// Those of [`duration::parse`].
pub fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Duration, D::Error> {
    // Refused unless it is 0, because its unit is unknown.
    let number = |number: u64| duration::parse(&number.to_string());
    deserializer.deserialize_any(TextOrNumber { expected: EXPECTED, text: duration::parse, number })
}

/// For serde: a number of seconds, or a duration in whole seconds.
///
/// # Errors
/// Those of [`duration::parse`], and if it is no whole number of seconds.
pub fn in_seconds<'de, D: Deserializer<'de>>(deserializer: D) -> Result<u64, D::Error> {
    in_units(deserializer, Duration::from_secs(1))
}

/// For serde: a number of milliseconds, or a duration in whole milliseconds.
///
/// # Errors
/// Those of [`duration::parse`], and if it is no whole number of milliseconds.
pub fn in_millis<'de, D: Deserializer<'de>>(deserializer: D) -> Result<u64, D::Error> {
    in_units(deserializer, Duration::from_millis(1))
}

fn in_units<'de, D: Deserializer<'de>>(deserializer: D, unit: Duration) -> Result<u64, D::Error> {
    let text = |text: &str| whole(unit, text);
    deserializer.deserialize_any(TextOrNumber { expected: EXPECTED, text, number: Ok })
}

/// Converts a duration to a number of `unit`. A text without a unit is that number.
///
/// # Errors
/// Those of [`duration::parse_counting`], and if the duration is not a multiple of `unit`.
pub fn whole(unit: Duration, text: &str) -> Result<u64, String> {
    let micros = duration::parse_counting(unit, text)?.as_micros();
    let number = micros.is_multiple_of(unit.as_micros()).then(|| micros / unit.as_micros());
    number.and_then(|number| u64::try_from(number).ok()).ok_or_else(|| {
        format!("duration is not a whole number of {}: value={text:?}", duration::format(unit))
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde::{Deserialize, Serialize};

    #[derive(Debug, PartialEq, Serialize, Deserialize)]
    struct Times {
        #[serde(with = "super")]
        lease: Duration,
        #[serde(deserialize_with = "in_seconds")]
        handshake_seconds: u64,
        #[serde(deserialize_with = "in_millis")]
        heartbeat_ms: u64,
    }

    fn read(lease: &str, handshake: &str, heartbeat: &str) -> Result<Times, toml::de::Error> {
        toml::from_str(&format!(
            "lease = {lease}\nhandshake_seconds = {handshake}\nheartbeat_ms = {heartbeat}\n"
        ))
    }

    #[test]
    fn a_key_takes_numbers_and_text() {
        let times =
            Times { lease: Duration::from_secs(90), handshake_seconds: 60, heartbeat_ms: 400 };
        assert_eq!(read("\"1.5min\"", "60", "400"), Ok(times));
        let same = read("\"90s\"", "\"1min\"", "\"0.4s\"");
        assert_eq!(read("\"1m 30s\"", "\"60\"", "\"400\""), same);
        assert_eq!(read("0", "0", "0"), read("\"0s\"", "\"0\"", "\"0ms\""));
        for bad in [
            read("90", "1", "1"),
            read("-1", "1", "1"),
            read("1.5", "1", "1"),
            read("0", "\"1500ms\"", "1"),
            read("0", "1", "true"),
        ] {
            assert!(bad.is_err(), "{bad:?}");
        }
        let error = read("\"soon\"", "1", "1").expect_err("refused").to_string();
        assert!(error.contains("line 1") && error.contains("not a duration"), "{error}");
    }
}
