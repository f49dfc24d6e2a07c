//! Turns a chain of descriptors into a request of a virtio block device (virtio 1.2, 5.2.6).
//!
//! Called by whoever serves the queue. Must not know: rings, the link. A request consists of
//! readable bytes (a header of 16 bytes, then the data to write) and writable ones (the data that
//! is read, then one status byte). The guest may split each part into buffers as it likes.

use super::memory::{GuestMemory, Segment};
use super::queue::{Chain, QueueError};
use super::status_codes::BlkStatus;
use spline_types::{BlockOp, ByteRange, Fault, Geometry};
use virtio_bindings::virtio_blk::*;

/// Bytes of a request's header.
const HEADER_BYTES: usize = 16;
/// Bytes of a sector, the unit of every address (virtio 1.2, 5.2.6).
pub const SECTOR_BYTES: u64 = 512;
/// Longest range of one discard or zeroing, bytes: a segment of the cluster, so it covers up to 64
/// chunks.
pub const RANGE_BYTES_MAX: u64 = 1 << 30;

/// Bytes of a discard's or zeroing's range (virtio 1.2, 5.2.6, struct
/// virtio_blk_discard_write_zeroes).
const RANGE_BYTES: usize = 16;

/// Bytes of a serial number, virtio 1.2 section 5.2.6, `VIRTIO_BLK_T_GET_ID`.
pub const SERIAL_BYTES: usize = 20;

/// What requests are checked against.
#[derive(Clone, Copy, Debug)]
pub struct Disk {
    /// Its size and block size.
    pub geometry: Geometry,
    /// Whether changes are refused.
    pub read_only: bool,
}

/// What the guest asks for.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Command {
    /// A request for the volume. Its data is the rest of the chain's readable part for a write, or
    /// of its writable part for a read.
    Block {
        /// What to do.
        op: BlockOp,
        /// Where.
        range: ByteRange,
        /// The write must be durable before it is answered.
        fua: bool,
    },
    /// The serial number, as far as it fits the chain's writable part.
    Serial,
    /// An empty request, which is complete already.
    Nothing,
    /// A request that fails at once.
    Refused(Fault),
}

/// Parses a chain. Afterwards the chain holds only data, without header and status byte. Returns
/// the place of the status byte too. If `writethrough` is set, the driver does not flush, so writes
/// must be durable when they are answered.
///
/// # Errors
/// `QueueError::Framing` if there is no room for header or status byte. The request then cannot be
/// answered.
pub fn parse(
    chain: &mut Chain,
    memory: &GuestMemory,
    disk: Disk,
    writethrough: bool,
) -> Result<(Command, Segment), QueueError> {
    let framing = QueueError::Framing {
        head: chain.head,
        readable: chain.readable_bytes,
        writable: chain.writable_bytes,
    };
    let mut header = [0; HEADER_BYTES];
    if !take_front(chain, memory, &mut header) {
        return Err(framing);
    }
    let status = take_last_byte(chain).ok_or(framing)?;
    let [t0, t1, t2, t3, _, _, _, _, sector @ ..] = header;
    let kind = u32::from_le_bytes([t0, t1, t2, t3]);
    let command = command(kind, u64::from_le_bytes(sector), chain, memory, disk, writethrough);
    Ok((command.unwrap_or_else(Command::Refused), status))
}

fn command(
    kind: u32,
    sector: u64,
    chain: &mut Chain,
    memory: &GuestMemory,
    disk: Disk,
    writethrough: bool,
) -> Result<Command, Fault> {
    match kind {
        VIRTIO_BLK_T_IN => data(BlockOp::Read, sector, chain.writable_bytes, false, disk),
        VIRTIO_BLK_T_OUT => data(BlockOp::Write, sector, chain.readable_bytes, writethrough, disk),
        VIRTIO_BLK_T_FLUSH => {
            Ok(Command::Block { op: BlockOp::Flush, range: ByteRange::EMPTY, fua: false })
        }
        VIRTIO_BLK_T_GET_ID => Ok(Command::Serial),
        VIRTIO_BLK_T_DISCARD | VIRTIO_BLK_T_WRITE_ZEROES => {
            let mut bytes = [0; RANGE_BYTES];
            // There must be exactly one range: the config space announces that limit.
            if chain.readable_bytes != RANGE_BYTES as u64 || !take_front(chain, memory, &mut bytes)
            {
                return Err(Fault::Invalid(spline_types::Invalid::Flags));
            }
            trim(kind, &bytes, writethrough, disk)
        }
        _ => Err(Fault::Unsupported),
    }
}

fn data(op: BlockOp, sector: u64, bytes: u64, fua: bool, disk: Disk) -> Result<Command, Fault> {
    if !bytes.is_multiple_of(SECTOR_BYTES) {
        return Err(Fault::Invalid(spline_types::Invalid::Alignment));
    }
    block(op, sector, bytes, fua, disk)
}

fn trim(
    kind: u32,
    bytes: &[u8; RANGE_BYTES],
    writethrough: bool,
    disk: Disk,
) -> Result<Command, Fault> {
    let [s0, s1, s2, s3, s4, s5, s6, s7, n0, n1, n2, n3, flags @ ..] = *bytes;
    let sector = u64::from_le_bytes([s0, s1, s2, s3, s4, s5, s6, s7]);
    let length = u64::from(u32::from_le_bytes([n0, n1, n2, n3])) * SECTOR_BYTES;
    let flags = u32::from_le_bytes(flags);
    let op = match (kind, flags) {
        (VIRTIO_BLK_T_DISCARD, 0) => BlockOp::Discard,
        (VIRTIO_BLK_T_WRITE_ZEROES, 0) => BlockOp::WriteZeroes { no_hole: true, fast: false },
        (VIRTIO_BLK_T_WRITE_ZEROES, VIRTIO_BLK_WRITE_ZEROES_FLAG_UNMAP) => {
            BlockOp::WriteZeroes { no_hole: false, fast: false }
        }
        // virtio 1.2, 5.2.6.2: unknown flags, and unmap on a discard, are unsupported.
        _ => return Err(Fault::Unsupported),
    };
    if length > RANGE_BYTES_MAX {
        return Err(Fault::Invalid(spline_types::Invalid::TooLarge));
    }
    block(op, sector, length, writethrough && op != BlockOp::Discard, disk)
}

fn block(op: BlockOp, sector: u64, length: u64, fua: bool, disk: Disk) -> Result<Command, Fault> {
    let past_end = Fault::Invalid(spline_types::Invalid::PastEnd);
    let offset = sector.checked_mul(SECTOR_BYTES).ok_or(past_end)?;
    let range = ByteRange::new(offset, length).ok_or(past_end)?;
    if op.modifies() && disk.read_only {
        return Err(Fault::ReadOnly);
    }
    disk.geometry.check(op, range)?;
    if range.is_empty() {
        return Ok(Command::Nothing);
    }
    Ok(Command::Block { op, range, fua })
}

/// Removes bytes from the front of the readable part. Returns false, and removes nothing, if there
/// are too few.
fn take_front(chain: &mut Chain, memory: &GuestMemory, into: &mut [u8]) -> bool {
    if chain.readable_bytes < into.len() as u64 {
        return false;
    }
    chain.readable_bytes -= into.len() as u64;
    let mut have = 0;
    let mut whole = 0;
    for segment in &mut chain.readable {
        let rest = &mut into[have..];
        let part = rest.len().min(segment.length as usize);
        memory.read(*segment, 0, &mut rest[..part]);
        have += part;
        *segment = segment.skip(part as u32);
        if segment.length > 0 {
            break;
        }
        whole += 1;
    }
    chain.readable.drain(..whole);
    true
}

/// Removes the last byte of the writable part.
fn take_last_byte(chain: &mut Chain) -> Option<Segment> {
    let last = chain.writable.last_mut()?;
    chain.writable_bytes -= 1;
    last.length -= 1;
    let status = Segment { offset: last.offset + u64::from(last.length), length: 1, ..*last };
    if last.length == 0 {
        chain.writable.pop();
    }
    Some(status)
}

/// Writes the status byte.
pub fn answer(memory: &GuestMemory, status_byte: Segment, status: BlkStatus) {
    memory.write(status_byte, 0, &[status as u8]);
}

/// Writes the serial number, padded with zeros, as far as there is room. Returns the number of
/// bytes.
pub fn write_serial(memory: &GuestMemory, data: &[Segment], serial: &str) -> u32 {
    let mut bytes = [0; SERIAL_BYTES];
    for (place, byte) in bytes.iter_mut().zip(serial.bytes()) {
        *place = byte;
    }
    let mut rest = &bytes[..];
    for segment in data {
        let (part, behind) = rest.split_at(rest.len().min(segment.length as usize));
        memory.write(*segment, 0, part);
        rest = behind;
    }
    (SERIAL_BYTES - rest.len()) as u32
}

#[cfg(test)]
mod tests;
