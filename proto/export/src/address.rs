//! The address of an NBD server, and its form as a URI: NBD uri.md.
//!
//! Called by code that prints or reads the address of an export. Pure.

use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, percent_decode_str, percent_encode};
use std::ffi::OsString;
use std::fmt;
use std::net::SocketAddr;
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::path::{Path, PathBuf};

/// Precedes the path of a unix socket in a URI.
const SOCKET: &str = "?socket=";
/// Bytes that are encoded in a status file: all that could end a value (RFC 3986, 2.1 and 3.4).
const ENCODED_IN_STATUS: &AsciiSet =
    &NON_ALPHANUMERIC.remove(b'-').remove(b'.').remove(b'_').remove(b'~').remove(b'/').remove(b':');
/// Bytes that are encoded for people, who should recognise `volume@snapshot`.
const ENCODED: &AsciiSet = &ENCODED_IN_STATUS.remove(b'@');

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
        let export = percent_encode(export.as_bytes(), ENCODED);
        match self {
            Self::Unix(path) => {
                let path = percent_encode(path.as_os_str().as_bytes(), ENCODED);
                format!("nbd+unix:///{export}{SOCKET}{path}")
            }
            Self::Tcp(address) => format!("nbd://{address}/{export}"),
        }
    }

    /// The URI of a unix socket without an export's name, as a status file has it.
    pub fn socket_uri(path: &Path) -> String {
        let path = percent_encode(path.as_os_str().as_bytes(), ENCODED_IN_STATUS);
        format!("nbd+unix:///{SOCKET}{path}")
    }

    /// The address in a URI as [`uri`](Self::uri) writes it, or as an older nebd does, which
    /// encodes nothing; `None` for others.
    pub fn of_uri(uri: &str) -> Option<Self> {
        if let Some(rest) = uri.strip_prefix("nbd+unix:///") {
            let (_, path) = rest.split_once(SOCKET)?;
            return Some(Self::Unix(OsString::from_vec(percent_decode_str(path).collect()).into()));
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
