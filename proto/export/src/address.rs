//! The address of an NBD server, and its form as a URI: NBD uri.md.
//!
//! Called by code that prints or reads the address of an export. Pure.

use std::ffi::OsString;
use std::fmt;
use std::net::SocketAddr;
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::path::PathBuf;

/// Precedes the path of a unix socket in a URI.
const SOCKET: &str = "?socket=";

/// Where an NBD server listens.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum NbdAddress {
    /// A unix socket.
    Unix(PathBuf),
    /// A TCP address.
    Tcp(SocketAddr),
}

impl NbdAddress {
    /// The NBD URI of an export at this address (NBD uri.md).
    pub fn uri(&self, export: &str) -> String {
        let export = percent_encode(export.as_bytes());
        match self {
            Self::Unix(path) => {
                format!(
                    "nbd+unix:///{export}{SOCKET}{}",
                    percent_encode(path.as_os_str().as_bytes())
                )
            }
            Self::Tcp(address) => format!("nbd://{address}/{export}"),
        }
    }

    /// The address in a URI as [`uri`](Self::uri) writes it, or as an older nebd does, which
    /// encodes nothing; `None` for others.
    pub fn of_uri(uri: &str) -> Option<Self> {
        if let Some(rest) = uri.strip_prefix("nbd+unix:///") {
            let (_, path) = rest.split_once(SOCKET)?;
            return Some(Self::Unix(OsString::from_vec(percent_decode(path)).into()));
        }
        let address = uri.strip_prefix("nbd://")?;
        address.split('/').next()?.parse().ok().map(Self::Tcp)
    }
}

impl fmt::Display for NbdAddress {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Unix(path) => write!(f, "{}", path.display()),
            Self::Tcp(address) => write!(f, "{address}"),
        }
    }
}

/// Encodes characters that are not allowed in a URI's path or query (RFC 3986).
fn percent_encode(bytes: &[u8]) -> String {
    let mut out = String::with_capacity(bytes.len());
    for byte in bytes {
        match byte {
            b'A'..=b'Z'
            | b'a'..=b'z'
            | b'0'..=b'9'
            | b'-'
            | b'.'
            | b'_'
            | b'~'
            | b'/'
            | b':'
            | b'@' => {
                out.push(char::from(*byte));
            }
            byte => out.push_str(&format!("%{byte:02X}")),
        }
    }
    out
}

/// Reverses [`percent_encode`]. Anything that is not an encoded byte is kept.
fn percent_decode(text: &str) -> Vec<u8> {
    let mut out = Vec::with_capacity(text.len());
    let mut rest = text.as_bytes();
    while let Some((first, behind)) = rest.split_first() {
        let digit = |at: usize| behind.get(at).and_then(|digit| char::from(*digit).to_digit(16));
        match (first, digit(0), digit(1)) {
            (b'%', Some(high), Some(low)) => {
                out.push((high * 16 + low) as u8);
                rest = &behind[2..];
            }
            _ => {
                out.push(*first);
                rest = behind;
            }
        }
    }
    out
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn uris_are_encoded_and_read_back() {
        for (path, uri) in [
            ("/tmp/a b.sock", "nbd+unix:///disk0?socket=/tmp/a%20b.sock"),
            (
                "/a?b#c&d=e%25,'\"/ä",
                "nbd+unix:///disk0?socket=/a%3Fb%23c%26d%3De%2525%2C%27%22/%C3%A4",
            ),
        ] {
            let address = NbdAddress::Unix(path.into());
            assert_eq!(address.uri("disk0"), uri);
            assert_eq!(NbdAddress::of_uri(uri), Some(address));
        }
        let not_text = NbdAddress::Unix(OsString::from_vec(b"/\xff".to_vec()).into());
        assert_eq!(NbdAddress::of_uri(&not_text.uri("")), Some(not_text));
        for (ip, uri) in
            [("127.0.0.1:10809", "nbd://127.0.0.1:10809/vm/a"), ("[::1]:1", "nbd://[::1]:1/vm/a")]
        {
            let address = NbdAddress::Tcp(ip.parse().expect("an address"));
            assert_eq!(address.uri("vm/a"), uri);
            assert_eq!(NbdAddress::of_uri(uri), Some(address));
        }
        assert_eq!(
            NbdAddress::Tcp(([127, 0, 0, 1], 1).into()).uri("a?b #ü"),
            "nbd://127.0.0.1:1/a%3Fb%20%23%C3%BC"
        );
    }

    #[test]
    fn what_others_write_is_read_as_far_as_it_can_be() {
        let unencoded = "nbd+unix:///?socket=/tmp/a b%.sock";
        assert_eq!(NbdAddress::of_uri(unencoded), Some(NbdAddress::Unix("/tmp/a b%.sock".into())));
        let short = "nbd://127.0.0.1:7";
        assert_eq!(NbdAddress::of_uri(short), Some(NbdAddress::Tcp(([127, 0, 0, 1], 7).into())));
        for other in ["", "/run/a.sock", "nbd://host/", "nbds://127.0.0.1:7/", "nbd+unix:///a"] {
            assert_eq!(NbdAddress::of_uri(other), None, "{other}");
        }
    }
}
