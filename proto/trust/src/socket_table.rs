//! Finds a TCP socket in the tables of `/proc`. That is slow, so it only serves where the kernel
//! does not answer sock_diag(7).

use std::fs::File;
use std::io::{self, BufRead, BufReader, ErrorKind};
use std::net::{IpAddr, SocketAddr};

/// Units with `ProcSubset=pid` see these, but not `/proc/net`.
const TABLE_V4: &str = "/proc/thread-self/net/tcp";
const TABLE_V6: &str = "/proc/thread-self/net/tcp6";
/// State of a connection that neither end has closed.
pub(crate) const ESTABLISHED: u8 = 1;
const LISTEN: u8 = 10;
/// Addresses are printed as words of so many hexadecimal digits.
const WORD_DIGITS: usize = 8;

/// A socket, as the kernel describes it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct SocketInfo {
    pub(crate) state: u8,
    pub(crate) uid: u32,
    pub(crate) inode: u32,
}

struct Row {
    local: SocketAddr,
    remote: SocketAddr,
    socket: SocketInfo,
}

/// The established socket at `end` that is connected with `other`. If `other` has the port 0, the
/// socket that would accept a connection to `end`.
pub(crate) fn find(end: SocketAddr, other: SocketAddr) -> io::Result<Option<SocketInfo>> {
    let is_same = |one: SocketAddr, two: SocketAddr| {
        one.port() == two.port() && one.ip().to_canonical() == two.ip().to_canonical()
    };
    let listens = other.port() == 0;
    let is_v4 = end.ip().to_canonical().is_ipv4();
    let mut wildcard = None;

    // A socket of IPv6 can have an address of IPv4, too.
    for table in [TABLE_V4, TABLE_V6].into_iter().filter(|table| is_v4 || *table == TABLE_V6) {
        let file = match File::open(table) {
            Err(error) if error.kind() == ErrorKind::NotFound && is_v4 && table == TABLE_V6 => {
                break;
            }
            opened => opened?,
        };
        for line in BufReader::new(file).lines() {
            let Some(Row { local, remote, socket }) = parse(&line?) else { continue };
            if socket.state != if listens { LISTEN } else { ESTABLISHED } {
                continue;
            }
            if is_same(local, end) && (listens || is_same(remote, other)) {
                return Ok(Some(socket));
            }
            if listens && local.port() == end.port() && local.ip().is_unspecified() {
                wildcard = wildcard.or(Some(socket));
            }
        }
    }
    Ok(wildcard)
}

fn parse(line: &str) -> Option<Row> {
    let fields = Vec::from_iter(line.split_whitespace());
    let [_, local, remote, state, _, _, _, uid, _, inode, ..] = fields[..] else { return None };
    let socket = SocketInfo {
        state: u8::from_str_radix(state, 16).ok()?,
        uid: uid.parse().ok()?,
        inode: inode.parse().ok()?,
    };
    Some(Row { local: address(local)?, remote: address(remote)?, socket })
}

fn address(text: &str) -> Option<SocketAddr> {
    let (words, port) = text.split_once(':')?;
    let mut octets = Vec::new();
    for start in (0..words.len()).step_by(WORD_DIGITS) {
        let word = u32::from_str_radix(words.get(start..start + WORD_DIGITS)?, 16).ok()?;
        octets.extend(word.to_ne_bytes());
    }

    let ip = match <[u8; 4]>::try_from(&octets[..]) {
        Ok(v4) => IpAddr::from(v4),
        Err(_) => IpAddr::from(<[u8; 16]>::try_from(&octets[..]).ok()?),
    };
    Some(SocketAddr::new(ip, u16::from_str_radix(port, 16).ok()?))
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::net::{Ipv4Addr, TcpListener, TcpStream};

    #[test]
    fn the_tables_name_the_owners_of_listeners_and_of_open_connections() -> io::Result<()> {
        let owner = |end: SocketAddr, other: SocketAddr| {
            find(end, other).expect("reads").map(|socket| socket.uid)
        };
        let own = Some(nix::unistd::geteuid().as_raw());
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0))?;
        let server = listener.local_addr()?;
        assert_eq!(owner(server, (Ipv4Addr::UNSPECIFIED, 0).into()), own);

        let stream = TcpStream::connect(server)?;
        let client = stream.local_addr()?;
        assert_eq!(owner(client, server), own);
        stream.shutdown(std::net::Shutdown::Both)?;
        assert_eq!(owner(client, server), None);
        Ok(())
    }

    #[test]
    #[cfg(target_endian = "little")]
    fn addresses_of_ipv6_are_words_in_the_order_of_the_host() {
        let mapped = address("0000000000000000FFFF00000100007F:1A2C");
        assert_eq!(mapped, "[::ffff:127.0.0.1]:6700".parse().ok());
    }
}
