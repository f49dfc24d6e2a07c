//! Free addresses: on loopback, or in the [namespace](crate::network) that the thread has entered.

use crate::network::ADDRESS;
use std::net::{SocketAddr, TcpListener};
use std::sync::atomic::{AtomicU16, Ordering};

/// Range of ports, below those that the system uses for outgoing connections (32768 and up): such a connection could take the port of a
/// server that is just being restarted.
const PORTS: std::ops::Range<u16> = 12_000..32_000;

/// Returns `count` different free addresses. If another process takes one before it is used, the test fails.
///
/// # Errors
/// If there are none left.
pub fn free(count: usize) -> std::io::Result<Vec<SocketAddr>> {
    // Different processes start at different ports, and a process never reuses a port.
    static NEXT: AtomicU16 = AtomicU16::new(0);
    // Each lane of `tests/run` has half of the ports, because a port looks free while its server is restarted.
    let width = (PORTS.end - PORTS.start) / 2;
    let first =
        PORTS.start + if std::env::var_os("SPLINE_LANE").is_some_and(|lane| lane == "1") { width } else { 0 };
    let begin = std::process::id().wrapping_mul(97) % u32::from(width);
    let mut held = Vec::new();
    for _ in 0..width {
        if held.len() == count {
            break;
        }
        let step = NEXT.fetch_add(1, Ordering::Relaxed);
        let port = first + ((begin + u32::from(step)) % u32::from(width)) as u16;
        held.extend(TcpListener::bind((ADDRESS.get(), port)));
    }
    if held.len() < count {
        return Err(std::io::ErrorKind::AddrNotAvailable.into());
    }
    held.iter().map(TcpListener::local_addr).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn addresses_are_distinct_and_never_given_twice() {
        let (first, second) = (free(20).expect("free"), free(20).expect("free"));
        let mut all = [first, second].concat();
        all.sort();
        all.dedup();
        assert_eq!(all.len(), 40);
    }
}
