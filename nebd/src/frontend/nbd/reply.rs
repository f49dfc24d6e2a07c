//! Encodes replies: simple ones, structured chunks, and reads with holes (proto.md, "Simple reply
//! message", "Structured reply types").
//!
//! Called by `connection`; writes to its send queue. Must not know: sockets, the link. If
//! structured replies were negotiated, all reads and errors use them. Other successes stay simple,
//! as the specification allows. With extended headers every reply is made of chunks.

use crate::frontend::nbd::errno::NbdError;
use crate::frontend::nbd::handshake::ALLOCATION_CONTEXT;
use crate::frontend::nbd::transmission::{STATUS_BYTES_MAX, Style, Ticket};
use crate::frontend::stream::buffer_area::Buffer;
use crate::frontend::stream::send_queue::SendQueue;
use crate::frontend::stream::splice_pipes::PipedData;
use spline_export::nbd::*;
use spline_types::Extent;
use std::ops::Range;
use std::rc::Rc;

/// Size of the blocks in which zeros are looked for, aligned within the volume. Shorter runs of
/// zeros are sent as data.
const ZERO_BLOCK: u64 = 4096;
/// Most extents of one status reply: enough for any client, and small enough for one that reads
/// slowly.
const EXTENTS_MAX: usize = 4096;

/// An extended chunk header, the context, the count, and 16 bytes for each extent.
const _: () = assert!(32 + 8 + 16 * EXTENTS_MAX as u64 <= STATUS_BYTES_MAX);

/// What each header of a reply is made from.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ReplyTarget {
    /// The form of the header.
    pub style: Style,
    /// The client's id for the request.
    pub cookie: u64,
    /// The request's offset, which extended headers repeat.
    pub offset: u64,
}

impl ReplyTarget {
    /// For the reply to an accepted request.
    pub(crate) fn of(style: Style, ticket: &Ticket) -> Self {
        Self { style, cookie: ticket.cookie, offset: ticket.range.offset() }
    }
}

/// A success without data.
pub(crate) fn done(out: &mut SendQueue, to: ReplyTarget) {
    match to.style {
        Style::Extended => nothing(out, to),
        Style::Simple | Style::Structured => simple(out, to, 0),
    }
}

/// A failure. `read_at` is the offset of a failed read.
pub(crate) fn failed(
    out: &mut SendQueue,
    to: ReplyTarget,
    error: NbdError,
    text: &str,
    read_at: Option<u64>,
) {
    if !to.style.has_chunks() {
        return simple(out, to, error as u32);
    }
    let mut payload = (error as u32).to_be_bytes().to_vec();
    // The texts come from this program and are short.
    payload.extend_from_slice(&(text.len() as u16).to_be_bytes());
    payload.extend_from_slice(text.as_bytes());
    let kind = match read_at {
        Some(offset) => {
            payload.extend_from_slice(&offset.to_be_bytes());
            REPLY_TYPE_ERROR_OFFSET
        }
        None => REPLY_TYPE_ERROR,
    };
    chunk(out, to, kind, true, payload.len());
    out.push(&payload);
}

/// A successful read of zero bytes.
pub(crate) fn nothing(out: &mut SendQueue, to: ReplyTarget) {
    if to.style.has_chunks() {
        chunk(out, to, REPLY_TYPE_NONE, true, 0)
    } else {
        simple(out, to, 0)
    }
}

/// A successful read of `data`, which is as long as the ticket's range and not empty. The gateway
/// may still change the bytes, so what is found in them only decides how they are sent.
pub(crate) fn data(out: &mut SendQueue, to: ReplyTarget, ticket: &Ticket, data: &Rc<Buffer>) {
    if !to.style.has_chunks() {
        simple(out, to, 0);
        return out.push_buffer(data, 0..data.length());
    }
    let offset = ticket.range.offset();
    if ticket.one_chunk {
        return data_chunk(out, to, offset, true, data, 0..data.length());
    }
    let mut at = 0;
    while at < data.length() {
        let (zero, end) = run(data, at, offset);
        let place = offset + at as u64;
        let last = end == data.length();
        if zero {
            chunk(out, to, REPLY_TYPE_OFFSET_HOLE, last, 12);
            out.push(&place.to_be_bytes());
            // A read is at most 32 MiB long.
            out.push(&((end - at) as u32).to_be_bytes());
        } else {
            data_chunk(out, to, place, last, data, at..end);
        }
        at = end;
    }
}

/// A successful read of data that is in a pipe. All of it is sent as data, because looking for
/// zeros would take a copy.
pub(crate) fn piped(out: &mut SendQueue, to: ReplyTarget, ticket: &Ticket, data: PipedData) {
    if to.style.has_chunks() {
        data_head(out, to, ticket.range.offset(), true, data.length())
    } else {
        simple(out, to, 0)
    }
    out.push_piped(data);
}

/// A successful block status. `extents` start at the ticket's offset and stay within its range.
pub(crate) fn status(out: &mut SendQueue, to: ReplyTarget, ticket: &Ticket, extents: &[Extent]) {
    let limit = if ticket.one_extent { 1 } else { EXTENTS_MAX };
    let kept = &extents[..extents.len().min(limit)];
    let extended = to.style == Style::Extended;
    if extended {
        chunk(out, to, REPLY_TYPE_BLOCK_STATUS_EXT, true, 8 + 16 * kept.len())
    } else {
        chunk(out, to, REPLY_TYPE_BLOCK_STATUS, true, 4 + 8 * kept.len())
    }
    out.push(&ALLOCATION_CONTEXT.to_be_bytes());
    if extended {
        out.push(&(kept.len() as u32).to_be_bytes());
    }
    for extent in kept {
        let hole = if extent.hole { STATE_HOLE } else { 0 };
        let zero = if extent.zero { STATE_ZERO } else { 0 };
        if extended {
            out.push(&extent.length.to_be_bytes());
            out.push(&u64::from(hole | zero).to_be_bytes());
        } else {
            // A compact request is shorter than 4 GiB, and so is each of its extents.
            out.push(&(extent.length as u32).to_be_bytes());
            out.push(&(hole | zero).to_be_bytes());
        }
    }
}

fn simple(out: &mut SendQueue, to: ReplyTarget, error: u32) {
    let mut head = [0; 16];
    head[..4].copy_from_slice(&SIMPLE_REPLY_MAGIC.to_be_bytes());
    head[4..8].copy_from_slice(&error.to_be_bytes());
    head[8..].copy_from_slice(&to.cookie.to_be_bytes());
    out.push(&head);
}

fn chunk(out: &mut SendQueue, to: ReplyTarget, kind: u16, last: bool, length: usize) {
    let flags = if last { REPLY_FLAG_DONE } else { 0 };
    let mut head = [0; 32];
    head[4..6].copy_from_slice(&flags.to_be_bytes());
    head[6..8].copy_from_slice(&kind.to_be_bytes());
    head[8..16].copy_from_slice(&to.cookie.to_be_bytes());
    if to.style == Style::Extended {
        head[..4].copy_from_slice(&EXTENDED_REPLY_MAGIC.to_be_bytes());
        head[16..24].copy_from_slice(&to.offset.to_be_bytes());
        head[24..].copy_from_slice(&(length as u64).to_be_bytes());
        return out.push(&head);
    }
    head[..4].copy_from_slice(&STRUCTURED_REPLY_MAGIC.to_be_bytes());
    // The longest chunk is a read of 32 MiB.
    head[16..20].copy_from_slice(&(length as u32).to_be_bytes());
    out.push(&head[..20]);
}

fn data_chunk(
    out: &mut SendQueue,
    to: ReplyTarget,
    offset: u64,
    last: bool,
    data: &Rc<Buffer>,
    part: Range<usize>,
) {
    data_head(out, to, offset, last, part.len());
    out.push_buffer(data, part);
}

fn data_head(out: &mut SendQueue, to: ReplyTarget, offset: u64, last: bool, length: usize) {
    chunk(out, to, REPLY_TYPE_OFFSET_DATA, last, 8 + length);
    out.push(&offset.to_be_bytes());
}

/// The longest run of zero blocks, or of data, that starts at `at`. `offset` is where the read
/// began in the volume. Returns whether the run is zero, and its end.
fn run(data: &Buffer, at: usize, offset: u64) -> (bool, usize) {
    let next = |at: usize| {
        let to_boundary = ZERO_BLOCK - (offset + at as u64) % ZERO_BLOCK;
        data.length().min(at + to_boundary as usize)
    };
    let zero_block =
        |from: usize, to: usize| to - from == ZERO_BLOCK as usize && is_zero(data, from);
    let mut end = next(at);
    let zero = zero_block(at, end);
    while end < data.length() {
        let following = next(end);
        if zero_block(end, following) != zero {
            break;
        }
        end = following;
    }
    (zero, end)
}

/// Whether the block at `at` is zero. Checks its first bytes first, so that data which is not zero
/// costs almost nothing.
fn is_zero(data: &Buffer, at: usize) -> bool {
    let mut first = [0; 16];
    data.read(at, &mut first);
    if first != [0; 16] {
        return false;
    }
    let mut block = [0; ZERO_BLOCK as usize];
    data.read(at, &mut block);
    block.chunks(256).all(|part| part.iter().fold(0, |all, byte| all | byte) == 0)
}

#[cfg(test)]
mod tests;
