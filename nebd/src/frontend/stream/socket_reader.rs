//! Reads the payloads of large requests from a client's socket directly into the area, without a
//! copy.
//!
//! Called by a connection, which reads everything else through one shared
//! buffer ([`read_after`](crate::sys::socket::read_after)). Must not know: what the bytes mean.

use super::buffer_area::Buffer;
use super::vectored_io::Incoming;
use crate::sys::socket::{Received, retry};
use std::io;
use std::os::fd::BorrowedFd;

/// Bytes of the shared buffer: 64 requests of 4 KiB in one read.
pub const SCRATCH_BYTES: usize = 256 << 10;
/// Shortest missing part of a payload, bytes, that is read directly, and only if the payload came
/// alone. Shorter ones come through the shared buffer, many in one read.
pub const DIRECT_MIN: usize = 32 << 10;

/// Reads the missing part of `payload`, behind its first `have` bytes, and whatever follows it into
/// `scratch`. Returns how many bytes went into the payload, and what `scratch` holds.
///
/// # Errors
/// Those of readv.
pub fn read_direct(
    socket: BorrowedFd<'_>,
    payload: &Buffer,
    have: usize,
    scratch: &mut [u8],
) -> io::Result<(usize, Received)> {
    let read = || {
        let mut incoming = Incoming::new();
        let whole = incoming.push_buffer(payload, have..payload.length());
        let wanted = incoming.bytes();
        if whole {
            incoming.push(&mut *scratch);
        }
        let offered = incoming.bytes();
        incoming.receive(socket).map(|got| (got, wanted, offered))
    };
    match retry(read) {
        Ok((0, ..)) => Ok((0, Received::Closed)),
        Ok((got, wanted, offered)) => {
            let count = got.saturating_sub(wanted);
            Ok((got - count, Received::Bytes { count, drained: got < offered }))
        }
        Err(error) if error.kind() == io::ErrorKind::WouldBlock => Ok((0, Received::Nothing)),
        Err(error) => Err(error),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::frontend::stream::buffer_area::Area;
    use crate::sys::socket::read_after;
    use std::io::Write;
    use std::os::fd::AsFd;
    use std::os::unix::net::UnixStream;

    #[test]
    fn left_overs_come_first_and_payloads_go_straight() {
        let (ours, mut theirs) = UnixStream::pair().expect("pair");
        ours.set_nonblocking(true).expect("nonblocking");
        let mut scratch = [0; 64];
        let mut partial = b"ab".to_vec();
        assert_eq!(
            read_after(ours.as_fd(), &mut partial, &mut scratch).expect("reads"),
            Received::Nothing
        );
        assert_eq!(partial, b"ab");

        theirs.write_all(b"cdefgh").expect("writes");
        let got = read_after(ours.as_fd(), &mut partial, &mut scratch[..4]).expect("reads");
        assert_eq!(
            (got, &scratch[..4]),
            (Received::Bytes { count: 4, drained: false }, &b"abcd"[..])
        );

        let area = Area::create(1 << 20).expect("creates");
        let payload = area.take(4).expect("fits");
        payload.write(0, b">");
        let got = read_direct(ours.as_fd(), &payload, 1, &mut scratch).expect("reads");
        assert_eq!(got, (3, Received::Bytes { count: 1, drained: true }));
        assert_eq!((&payload.to_vec()[..], scratch[0]), (&b">efg"[..], b'h'));
        let got = read_direct(ours.as_fd(), &payload, 1, &mut scratch).expect("reads");
        assert_eq!(got, (0, Received::Nothing));

        drop(theirs);
        assert_eq!(
            read_after(ours.as_fd(), &mut partial, &mut scratch).expect("reads"),
            Received::Closed
        );
        let got = read_direct(ours.as_fd(), &payload, 0, &mut scratch).expect("reads");
        assert_eq!(got, (0, Received::Closed));
    }
}
