//! What the kernel has counted on a TCP connection: `struct tcp_info` of linux/tcp.h.

use std::os::fd::RawFd;
use std::time::Duration;

/// Offsets of `tcpi_rtt`, `tcpi_total_retrans`, `tcpi_data_segs_out` and `tcpi_dsack_dups`, in
/// steps of four bytes. Not all C libraries name them.
const ROUND_TRIP: usize = 17;
const RETRANSMITTED: usize = 25;
const SENT: usize = 39;
const DUPLICATES: usize = 54;

/// Segments with data since a connection began. Both counts wrap around.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Segments {
    /// All that were sent.
    pub sent: u32,
    /// Those that were sent again, unless the peer has said since that it had them already. So this
    /// count can also fall.
    pub lost: u32,
}

pub(crate) fn segments(socket: RawFd) -> Option<Segments> {
    let info = read(socket)?;
    Some(Segments { sent: info[SENT], lost: info[RETRANSMITTED].wrapping_sub(info[DUPLICATES]) })
}

pub(crate) fn round_trip(socket: RawFd) -> Option<Duration> {
    Some(Duration::from_micros(read(socket)?[ROUND_TRIP].into()))
}

fn read(socket: RawFd) -> Option<[u32; DUPLICATES + 1]> {
    let mut info = [0_u32; DUPLICATES + 1];
    let mut length = size_of_val(&info) as libc::socklen_t;
    // SAFETY: the kernel writes at most `length` bytes, and any bytes are valid numbers.
    let result = unsafe {
        libc::getsockopt(
            socket,
            libc::IPPROTO_TCP,
            libc::TCP_INFO,
            info.as_mut_ptr().cast(),
            &mut length,
        )
    };
    (result == 0).then_some(info)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::io::{Read, Write};
    use std::net::{TcpListener, TcpStream};
    use std::os::fd::AsRawFd;

    #[test]
    fn sent_segments_are_counted() {
        let listener = TcpListener::bind("127.0.0.1:0").expect("binds");
        let mut near = TcpStream::connect(listener.local_addr().expect("bound")).expect("connects");
        let (mut far, _) = listener.accept().expect("accepts");
        assert_eq!(segments(near.as_raw_fd()), Some(Segments::default()));

        near.write_all(b"x").and_then(|()| far.read_exact(&mut [0])).expect("arrives");
        assert!(
            segments(near.as_raw_fd())
                .is_some_and(|counts| counts.sent >= 1 && counts.lost < counts.sent)
        );
        assert!(round_trip(near.as_raw_fd()).is_some_and(|time| !time.is_zero()));
    }
}
