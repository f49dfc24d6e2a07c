//! Addresses in config files and flags, of this process and of servers.
//!
//! Called by serde (`#[serde(with = "…::config::address")]` for an optional address to listen on,
//! [`required`] and [`servers`]), by each process's check of its config, and by flags as their
//! `value_parser`. Only checks the text: it resolves no names and makes no connections.

use serde::{Deserialize, Deserializer, Serializer};
use std::net::SocketAddr;
use std::str::FromStr;

/// For serde: an address to listen on, or empty text for none.
///
/// # Errors
/// Those of the serializer.
pub fn serialize<S: Serializer>(
    address: &Option<SocketAddr>,
    serializer: S,
) -> Result<S::Ok, S::Error> {
    match address {
        Some(address) => serializer.collect_str(address),
        None => serializer.serialize_str(""),
    }
}

/// For serde: an address to listen on; `None` for empty text.
///
/// # Errors
/// Those of [`listen`].
pub fn deserialize<'de, D: Deserializer<'de>>(
    deserializer: D,
) -> Result<Option<SocketAddr>, D::Error> {
    let text = Option::<String>::deserialize(deserializer)?.unwrap_or_default();
    text.parse().map(|Listen(address)| address).map_err(serde::de::Error::custom)
}

/// For serde: an address to listen on that must be set: `#[serde(deserialize_with =
/// "…::config::address::required")]`.
///
/// # Errors
/// Those of [`listen`].
pub fn required<'de, D: Deserializer<'de>>(deserializer: D) -> Result<SocketAddr, D::Error> {
    listen(&String::deserialize(deserializer)?).map_err(serde::de::Error::custom)
}

/// For serde: the addresses of servers: `#[serde(deserialize_with =
/// "…::config::address::servers")]`.
///
/// # Errors
/// Those of [`server`].
pub fn servers<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Vec<String>, D::Error> {
    let written = Vec::<String>::deserialize(deserializer)?;
    written
        .iter()
        .map(|text| server(text))
        .collect::<Result<_, _>>()
        .map_err(serde::de::Error::custom)
}

/// Reads an address of this host to listen on. Also a `value_parser` for flags.
///
/// # Errors
/// If it is not a numeric address and a port.
pub fn listen(text: &str) -> Result<SocketAddr, String> {
    text.trim().parse().map_err(|_| {
        format!(
            "not an address to listen on: value={text:?}; write IP:PORT, such as 127.0.0.1:6700 \
             or [::1]:6700"
        )
    })
}

/// The value of a flag for an address to listen on. It may be empty, as in `--metrics-listen ''`.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Listen(pub Option<SocketAddr>);

impl FromStr for Listen {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        (!text.is_empty()).then(|| listen(text)).transpose().map(Self)
    }
}

/// Checks an address to listen on, or an empty text, and returns it as it was written. Also a
/// `value_parser` for flags.
///
/// # Errors
/// Those of [`listen`].
pub fn written(text: &str) -> Result<String, String> {
    let Listen(address) = text.parse()?;
    Ok(address.map(|address| address.to_string()).unwrap_or_default())
}

/// Reads the address of a server, `host:port`. The host may be a name. Also a `value_parser` for
/// flags.
///
/// # Errors
/// Says what is wrong, such as a scheme or a missing port.
pub fn server(text: &str) -> Result<String, String> {
    let refuse = |why| format!("{why}: value={text:?}; write HOST:PORT, such as 10.0.0.1:6700");
    let address = text.trim();
    let address = address.strip_suffix('/').unwrap_or(address);
    if address.contains("://") {
        return Err(refuse("an address has no scheme"));
    }
    if address.contains(',') {
        return Err(refuse("several addresses, give each by itself"));
    }
    let (host, port) = address.rsplit_once(':').ok_or_else(|| refuse("the port is missing"))?;
    if host.contains(':') && !(host.starts_with('[') && host.ends_with(']')) {
        return Err(refuse("an IPv6 address needs brackets and a port"));
    }
    let host = host.trim_matches(['[', ']']);
    if host.is_empty() || host.contains(|c: char| c.is_whitespace() || "/@[]".contains(c)) {
        return Err(refuse("not an address"));
    }
    if !port.parse::<u16>().is_ok_and(|port| port > 0) {
        return Err(refuse("not a port"));
    }
    Ok(address.to_owned())
}

/// Checks that no two keys have the same address. Port 0 selects a free port, so it never
/// conflicts.
///
/// # Errors
/// Names both keys.
pub fn check_distinct(listening: &[(&str, Option<SocketAddr>)]) -> Result<(), String> {
    for (at, (key, address)) in listening.iter().enumerate() {
        let Some(address) = address.filter(|address| address.port() != 0) else { continue };
        if let Some((other, _)) =
            listening[..at].iter().find(|(_, before)| *before == Some(address))
        {
            return Err(format!(
                "{other} and {key} are the same address, give each its own port: value={address}"
            ));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_is_wrong_with_an_address_is_said() {
        for good in ["10.0.0.1:6700", "[::1]:6700", "mds-1.example:6700", "localhost:1"] {
            assert_eq!(server(good).as_deref(), Ok(good));
        }
        for (bad, why) in [
            ("10.0.0.1", "port is missing"),
            ("mds", "port is missing"),
            ("::1", "brackets"),
            ("fe80::1:6700", "brackets"),
            ("http://10.0.0.1:6700", "scheme"),
            ("10.0.0.1:", "not a port"),
            ("10.0.0.1:0", "not a port"),
            ("10.0.0.1:67000", "not a port"),
            ("10.0.0.1:6700,10.0.0.2:6700", "each by itself"),
            (":6700", "not an address"),
            ("", "port is missing"),
        ] {
            let error = server(bad).expect_err(bad);
            assert!(error.contains(why), "{error}");
        }
        assert_eq!(server(" 10.0.0.1:6700/ ").as_deref(), Ok("10.0.0.1:6700"));
        assert!(listen("0.0.0.0:0").is_ok());
        assert!(listen("localhost:6700").is_err());
    }
    #[test]
    fn two_listeners_need_two_ports() {
        let at = |port| Some(SocketAddr::from(([127, 0, 0, 1], port)));
        for good in [[at(1), at(2)], [at(0), at(0)], [None, None], [at(1), None]] {
            assert_eq!(check_distinct(&[("listen", good[0]), ("metrics_listen", good[1])]), Ok(()));
        }
        let error =
            check_distinct(&[("listen", at(1)), ("metrics_listen", at(1))]).expect_err("taken");
        assert!(
            error.contains("listen and metrics_listen") && error.contains("127.0.0.1:1"),
            "{error}"
        );
    }
}
