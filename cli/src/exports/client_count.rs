//! Counts the clients of an export: the connections to its sockets that the kernel lists.
//!
//! Called to list exports, and before one is stopped. Pure, except that it reads files in
//! `/proc/net`. Must not know what clients do.

use crate::exports::nbd_client::NbdAddress;
use crate::exports::nebd::status::{ExportStatus, Kind};
use std::cell::OnceCell;
use std::collections::HashMap;
use std::net::SocketAddr;
use std::path::Path;

/// State of a connected unix socket in `/proc/net/unix`.
const UNIX_CONNECTED: &str = "03";
/// State of a connected socket in `/proc/net/tcp` (`TCP_ESTABLISHED`).
const TCP_CONNECTED: &str = "01";

/// Clients that are connected to `export` now.
pub(crate) fn count(export: &ExportStatus) -> usize {
    Connections::default().of(export)
}

/// The connections of this host. Each of the kernel's tables is read once, when it is first needed.
#[derive(Default)]
pub(crate) struct Connections {
    unix: OnceCell<HashMap<String, usize>>,
    tcp: OnceCell<String>,
    tcp6: OnceCell<String>,
}

impl Connections {
    /// Clients that are connected to `export`.
    pub(crate) fn of(&self, export: &ExportStatus) -> usize {
        let addresses: Vec<NbdAddress> = match export.kind {
            Kind::Nbd => export.nbd_addresses().collect(),
            // The kernel's, which is no client that could notice.
            Kind::Device => Vec::new(),
            Kind::Vhost => export.unix_sockets().map(NbdAddress::Unix).collect(),
        };
        addresses.iter().map(|address| self.at(address)).sum()
    }

    fn at(&self, address: &NbdAddress) -> usize {
        match address {
            NbdAddress::Unix(path) => {
                let counts = self.unix.get_or_init(|| unix(&read("unix")));
                counts.get(&*path.to_string_lossy()).copied().unwrap_or(0)
            }
            NbdAddress::Tcp(address) if address.is_ipv4() => {
                tcp(self.tcp.get_or_init(|| read("tcp")), *address)
            }
            NbdAddress::Tcp(address) => tcp(self.tcp6.get_or_init(|| read("tcp6")), *address),
        }
    }
}

fn read(table: &str) -> String {
    let bytes = std::fs::read(Path::new("/proc/net").join(table)).unwrap_or_default();
    // The names of other programs' sockets may hold any bytes.
    String::from_utf8_lossy(&bytes).into_owned()
}

/// The connections in `/proc/net/unix`, by the path at which they were accepted.
fn unix(table: &str) -> HashMap<String, usize> {
    let mut counts = HashMap::new();
    for line in table.lines() {
        // "number: references protocol flags type state inode path", and a path may hold blanks.
        if let Some(start) = line.find(" /")
            && line.split_whitespace().nth(5) == Some(UNIX_CONNECTED)
        {
            *counts.entry(line[start + 1..].to_owned()).or_default() += 1;
        }
    }
    counts
}

/// Connections in `/proc/net/tcp` or `/proc/net/tcp6` that were accepted at `address`.
fn tcp(table: &str, address: SocketAddr) -> usize {
    // A listener on all addresses accepts each connection at one of them.
    let local = if address.ip().is_unspecified() {
        format!(":{:04X}", address.port())
    } else {
        in_hexadecimal(address)
    };
    let is_connected = |line: &&str| {
        let mut fields = line.split_whitespace().skip(1);
        fields.next().is_some_and(|at| at.ends_with(&local)) && fields.nth(1) == Some(TCP_CONNECTED)
    };
    table.lines().filter(is_connected).count()
}

/// An address as the kernel writes it: words of four bytes, each in this machine's byte order.
fn in_hexadecimal(address: SocketAddr) -> String {
    let word = |bytes: &[u8; 4]| format!("{:08X}", u32::from_ne_bytes(*bytes));
    let words = |bytes: &[u8]| bytes.as_chunks::<4>().0.iter().map(word).collect::<String>();
    let ip = match address {
        SocketAddr::V4(address) => words(&address.ip().octets()),
        SocketAddr::V6(address) => words(&address.ip().octets()),
    };
    format!("{ip}:{:04X}", address.port())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::exports::tests::found;
    use std::ffi::OsStr;
    use std::net::{TcpListener, TcpStream};
    use std::os::unix::ffi::OsStrExt;
    use std::os::unix::net::{UnixListener, UnixStream};

    #[test]
    fn those_who_are_connected_are_counted() {
        let dir = tempfile::tempdir().expect("temporary directory");
        let path = dir.path().join("a b.sock");
        let listener = UnixListener::bind(&path).expect("binds");
        let nbd = found(Kind::Nbd, &NbdAddress::Unix(path.clone()).uri(""));
        let device = found(Kind::Vhost, &path.display().to_string());
        assert_eq!((count(&nbd), count(&device)), (0, 0), "it only listens");
        let _client = UnixStream::connect(&path).expect("connects");
        let _accepted = listener.accept().expect("accepts");
        assert_eq!((count(&nbd), count(&device)), (1, 1));
        let other =
            UnixListener::bind(dir.path().join(OsStr::from_bytes(b"caf\xe9"))).expect("binds");
        assert_eq!(count(&nbd), 1, "the name of another socket is not UTF-8");
        drop(other);
        for any in ["127.0.0.1:0", "[::1]:0"] {
            // A machine may have no IPv6.
            let Ok(listener) = TcpListener::bind(any) else { continue };
            let address = listener.local_addr().expect("an address");
            let nbd = found(Kind::Nbd, &NbdAddress::Tcp(address).uri(""));
            assert_eq!(count(&nbd), 0, "{any}");
            let _client = TcpStream::connect(address).expect("connects");
            let _accepted = listener.accept().expect("accepts");
            assert_eq!(count(&nbd), 1, "{any}");
        }
    }
}
