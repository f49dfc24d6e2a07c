//! Encodes a link that is handed over with its socket and ring. Pure.

use super::fields::{Reader, Writer};
use super::{MessageError, PACKET_REGIONS_MAX};
use spline_link::InstanceId;
use spline_link::ring::Position;

/// A frozen link. Descriptors: socket, memory of the ring, the gateway's doorbell, nebd's doorbell;
/// then descriptors that were received from the socket but not processed.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct LinkState {
    /// The number of the link's session.
    pub(crate) session: u32,
    /// The link's number in later messages.
    pub(crate) link: u32,
    /// The link version that nebd uses.
    pub(crate) version: u16,
    pub(crate) instance: InstanceId,
    /// nebd will not modify the volume.
    pub(crate) read_only: bool,
    pub(crate) position: Position,
    /// When the last request was taken, in nanoseconds of the monotonic clock.
    pub(crate) stopped_ns: u64,
    /// Bytes that were read from the socket but not processed: less than a frame.
    pub(crate) partial: Vec<u8>,
}

/// Shared memory that a link's requests use.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct RegionState {
    pub(crate) number: u32,
    /// Where the region starts in its file, and its length, bytes.
    pub(crate) offset: u64,
    pub(crate) length: u64,
}

pub(super) fn write_link(state: &LinkState, out: &mut Writer) {
    out.u32(state.session);
    out.u32(state.link);
    out.u16(state.version);
    out.flags(&[state.read_only]);
    out.u64(state.instance.0);
    out.u64(state.position.taken);
    out.u64(state.position.answered);
    out.u64(state.stopped_ns);
    out.bytes(&state.partial);
}

pub(super) fn read_link(fields: &mut Reader<'_>) -> Result<LinkState, MessageError> {
    let (session, link, version) = (fields.u32()?, fields.u32()?, fields.u16()?);
    let [read_only] = fields.flags()?;
    let instance = InstanceId(fields.u64()?);
    let position = Position { taken: fields.u64()?, answered: fields.u64()? };
    let (stopped_ns, partial) = (fields.u64()?, fields.bytes()?.to_vec());
    Ok(LinkState { session, link, version, instance, read_only, position, stopped_ns, partial })
}

pub(super) fn write_regions(regions: &[RegionState], out: &mut Writer) {
    out.u32(regions.len() as u32);
    for region in regions {
        out.u32(region.number);
        out.u64(region.offset);
        out.u64(region.length);
    }
}

pub(super) fn read_regions(
    kind: u16,
    fields: &mut Reader<'_>,
) -> Result<Vec<RegionState>, MessageError> {
    let count = fields.u32()? as usize;
    if count > PACKET_REGIONS_MAX {
        return Err(MessageError::Field { kind, field: "regions" });
    }
    let region =
        |_| Ok(RegionState { number: fields.u32()?, offset: fields.u64()?, length: fields.u64()? });
    (0..count).map(region).collect()
}
