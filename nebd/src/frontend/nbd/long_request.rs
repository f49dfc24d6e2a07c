//! Requests of 4 GiB and more, which only extended headers can express. They have no data, and are
//! executed piece by piece.
//!
//! Called by `connection`. Pure. Must not know: the link, the bytes of NBD. A piece is no longer
//! than a compact request can be, so a gateway that leaves waits for no more than that, and the
//! next one repeats no more. `bounded`, `complete_once`: one piece at a time is in the in-flight
//! table, and its ticket is all the state. Only the last piece, or one that fails, is answered.

use crate::frontend::nbd::transmission::{NOTHING, Ticket};
use crate::frontend::nbd::volume::Answer;
use spline_types::{ByteRange, Extent};

/// Longest piece, bytes.
const PIECE_BYTES_MAX: u64 = u32::MAX as u64;
/// Pieces meet at multiples of this, bytes, so that no engine keeps a block or chunk that was
/// discarded in two halves.
const CUT_BYTES: u64 = 1 << 30;

/// The range that is executed next. For most requests that is all.
pub(crate) fn piece(ticket: &Ticket) -> ByteRange {
    let start = ticket.range.offset() + ticket.done.length;
    let length = match ticket.range.end() - start {
        rest @ ..=PIECE_BYTES_MAX => rest,
        _ => (start + PIECE_BYTES_MAX) / CUT_BYTES * CUT_BYTES - start,
    };
    // A part of a range is a range.
    ByteRange::new(start, length).unwrap_or(ticket.range)
}

/// Takes the `answer` to a piece. Returns the ticket for the next piece; if there is none, `answer`
/// is now that for the client.
///
/// A status goes on only while it finds one extent. It may cover less than was asked, so no list
/// need be kept.
pub(crate) fn next(ticket: &Ticket, answer: &mut Answer) -> Option<Ticket> {
    if ticket.range.length() <= PIECE_BYTES_MAX {
        return None;
    }
    let done = match answer {
        Answer::Extents(extents) => {
            for extent in std::iter::once(ticket.done).chain(std::mem::take(extents)) {
                Extent::push_merged(extents, extent);
            }
            let [only] = extents[..] else { return None };
            only
        }
        _ => Extent { length: ticket.done.length + piece(ticket).length(), ..NOTHING },
    };
    (done.length < ticket.range.length()).then_some(Ticket { done, ..*ticket })
}

#[cfg(test)]
mod tests;
