//! The features that the device offers, and its config space (virtio 1.2, 5.2.3 and 5.2.4), derived
//! from the export.
//!
//! Called by `device`. Must not know: messages, running queues.

use crate::backend::export_info::Export;
use spline_types::limits::CHUNK_BLOCK_BYTES;
use spline_virtqueue::queue::{FEATURE_EVENT_INDEX, FEATURE_INDIRECT};
use spline_virtqueue::request::{RANGE_BYTES_MAX, SECTOR_BYTES};
use std::mem::offset_of;
use virtio_bindings::virtio_blk::{virtio_blk_config as Layout, *};
use virtio_bindings::virtio_config::{VIRTIO_F_ANY_LAYOUT, VIRTIO_F_VERSION_1};

/// The device follows virtio 1.
pub(crate) const VERSION_1: u64 = 1 << VIRTIO_F_VERSION_1;
/// VHOST_USER_F_PROTOCOL_FEATURES. Not for the driver. Once a front-end has accepted it, queues
/// start disabled.
pub(crate) const PROTOCOL: u64 = 1 << 30;
/// VHOST_F_LOG_ALL: writes to the guest's memory are marked in the dirty log.
pub(crate) const LOG_ALL: u64 = 1 << 26;

/// Buffers may be cut anywhere, as with every device of version 1.
pub(crate) const ANY_LAYOUT: u64 = 1 << VIRTIO_F_ANY_LAYOUT;

/// A segment has a limited length.
pub(crate) const SIZE_MAX: u64 = 1 << VIRTIO_BLK_F_SIZE_MAX;
/// A request has a limited number of segments.
pub(crate) const SEG_MAX: u64 = 1 << VIRTIO_BLK_F_SEG_MAX;
/// Writes are refused.
pub(crate) const READ_ONLY: u64 = 1 << VIRTIO_BLK_F_RO;
/// The config space has the block size.
pub(crate) const BLK_SIZE: u64 = 1 << VIRTIO_BLK_F_BLK_SIZE;
/// The device has a write cache.
pub(crate) const FLUSH: u64 = 1 << VIRTIO_BLK_F_FLUSH;
/// The config space has the best sizes of requests.
pub(crate) const TOPOLOGY: u64 = 1 << VIRTIO_BLK_F_TOPOLOGY;
/// The device has several queues.
pub(crate) const MQ: u64 = 1 << VIRTIO_BLK_F_MQ;
/// Ranges can be discarded.
pub(crate) const DISCARD: u64 = 1 << VIRTIO_BLK_F_DISCARD;
/// Ranges can be zeroed.
pub(crate) const WRITE_ZEROES: u64 = 1 << VIRTIO_BLK_F_WRITE_ZEROES;

/// VHOST_USER_PROTOCOL_F_MQ.
pub(crate) const PROTOCOL_MQ: u64 = 1 << 0;
/// VHOST_USER_PROTOCOL_F_LOG_SHMFD.
pub(crate) const PROTOCOL_LOG_SHMFD: u64 = 1 << 1;
/// VHOST_USER_PROTOCOL_F_REPLY_ACK.
pub(crate) const PROTOCOL_REPLY_ACK: u64 = 1 << 3;
/// VHOST_USER_PROTOCOL_F_BACKEND_REQ.
pub(crate) const PROTOCOL_BACKEND_REQ: u64 = 1 << 5;
/// VHOST_USER_PROTOCOL_F_CONFIG.
pub(crate) const PROTOCOL_CONFIG: u64 = 1 << 9;
/// VHOST_USER_PROTOCOL_F_INFLIGHT_SHMFD.
pub(crate) const PROTOCOL_INFLIGHT_SHMFD: u64 = 1 << 12;
/// VHOST_USER_PROTOCOL_F_RESET_DEVICE.
pub(crate) const PROTOCOL_RESET_DEVICE: u64 = 1 << 13;
/// VHOST_USER_PROTOCOL_F_CONFIGURE_MEM_SLOTS.
pub(crate) const PROTOCOL_CONFIGURE_MEM_SLOTS: u64 = 1 << 15;

/// The protocol features that every front-end is offered.
pub(crate) const PROTOCOL_FEATURES: u64 = PROTOCOL_MQ
    | PROTOCOL_LOG_SHMFD
    | PROTOCOL_REPLY_ACK
    | PROTOCOL_BACKEND_REQ
    | PROTOCOL_CONFIG
    | PROTOCOL_INFLIGHT_SHMFD
    | PROTOCOL_RESET_DEVICE
    | PROTOCOL_CONFIGURE_MEM_SLOTS;

/// Bytes of the config space, the most that a front-end may ask for (VHOST_USER_MAX_CONFIG_SIZE).
/// Fields of features that are not offered are zero.
pub(crate) const CONFIG_BYTES: usize = 256;
/// Where virtio-mmio has the config space. Older releases of cloud-hypervisor, and other users of
/// the crate `vhost`, add this to their offsets.
pub(crate) const MMIO_CONFIG_OFFSET: u32 = 0x100;
/// Most bytes of one segment, and most segments of one request, so that a request stays within the
/// gateway's limits.
const SEGMENT_BYTES_MAX: u32 = 256 << 10;
const SEGMENTS_MAX: u32 = 126;

const _: () = assert!(
    SEGMENT_BYTES_MAX as u64 * SEGMENTS_MAX as u64
        <= spline_types::limits::REQUEST_BYTES_MAX as u64
);

/// The config space.
pub(crate) type ConfigSpace = [u8; CONFIG_BYTES];

/// The features that the driver and the front-end may accept.
pub(crate) fn features(export: &Export) -> u64 {
    let mut features = VERSION_1 | FEATURE_INDIRECT | FEATURE_EVENT_INDEX | PROTOCOL | LOG_ALL;
    features |= SIZE_MAX | SEG_MAX | BLK_SIZE | TOPOLOGY | MQ;
    if export.traits.volatile_cache {
        features |= FLUSH;
    }
    features | if export.read_only { READ_ONLY } else { DISCARD | WRITE_ZEROES }
}

/// The config space. It is little-endian, and a sector has 512 bytes whatever the block size.
///
/// The minimum and the optimal IO size are both one block of a chunk, the unit of checksums.
/// Multiples of it are written without reading first, and no larger size is better, short of a
/// whole chunk. If the optimal size were larger, mkfs.xfs and mkfs.ext4 would take the disk for a
/// RAID and align their structures to stripes.
pub(crate) fn config_space(export: &Export, queues: u16) -> ConfigSpace {
    let block = export.geometry.block_size.bytes();
    let physical = CHUNK_BLOCK_BYTES.max(block);
    let range_sectors = u32::try_from(RANGE_BYTES_MAX / SECTOR_BYTES).unwrap_or(u32::MAX);

    let mut space = [0; CONFIG_BYTES];
    let mut put = |at: usize, bytes: &[u8]| space[at..at + bytes.len()].copy_from_slice(bytes);
    put(offset_of!(Layout, capacity), &(export.geometry.size / SECTOR_BYTES).to_le_bytes());
    put(offset_of!(Layout, size_max), &SEGMENT_BYTES_MAX.to_le_bytes());
    put(offset_of!(Layout, seg_max), &SEGMENTS_MAX.to_le_bytes());
    put(offset_of!(Layout, blk_size), &block.to_le_bytes());
    put(offset_of!(Layout, physical_block_exp), &[(physical / block).ilog2() as u8]);
    put(offset_of!(Layout, min_io_size), &((physical / block) as u16).to_le_bytes());
    put(offset_of!(Layout, opt_io_size), &(physical / block).to_le_bytes());
    put(offset_of!(Layout, wce), &[u8::from(export.traits.volatile_cache)]);
    put(offset_of!(Layout, num_queues), &queues.to_le_bytes());

    if !export.read_only {
        put(offset_of!(Layout, max_discard_sectors), &range_sectors.to_le_bytes());
        put(offset_of!(Layout, max_discard_seg), &1u32.to_le_bytes());
        let discard = u64::from(physical.max(export.traits.discard_bytes));
        put(
            offset_of!(Layout, discard_sector_alignment),
            &(discard / SECTOR_BYTES).to_le_bytes()[..4],
        );
        put(offset_of!(Layout, max_write_zeroes_sectors), &range_sectors.to_le_bytes());
        put(offset_of!(Layout, max_write_zeroes_seg), &1u32.to_le_bytes());
        put(offset_of!(Layout, write_zeroes_may_unmap), &[1]);
    }
    space
}

#[cfg(test)]
mod tests {
    use super::*;
    use spline_types::{BlockSize, Geometry};

    fn export(block_size: BlockSize) -> Export {
        Export { geometry: Geometry { size: 1 << 40, block_size }, ..Export::new("disk0", 0) }
    }

    #[test]
    fn golden_config_space() {
        let space = config_space(&export(BlockSize::B512), 4);
        #[rustfmt::skip]
        assert_eq!(space[..60], [
            0, 0, 0, 128, 0, 0, 0, 0,  0, 0, 4, 0,  126, 0, 0, 0,  0, 0, 0, 0,
            0, 2, 0, 0,  3, 0, 8, 0, 8, 0, 0, 0,  0, 0,  4, 0,
            0, 0, 32, 0,  1, 0, 0, 0,  8, 0, 0, 0,  0, 0, 32, 0,  1, 0, 0, 0,  1, 0, 0, 0,
        ]);
        assert_eq!(space[60..], [0; 196]);
        let space = config_space(&export(BlockSize::B4096), 1);
        assert_eq!(space[20..32], [0, 16, 0, 0, 0, 0, 1, 0, 1, 0, 0, 0]);
    }

    #[test]
    fn what_is_offered_follows_the_volume() {
        let mut export = export(BlockSize::B4096);
        assert_eq!(features(&export), 0x1_7400_7446);
        assert_eq!(config_space(&export, 1)[44..48], [8, 0, 0, 0], "a block");
        export.traits.discard_bytes = 64 << 10;
        assert_eq!(config_space(&export, 1)[44..48], [128, 0, 0, 0]);
        export.traits.volatile_cache = true;
        assert_eq!(features(&export), 0x1_7400_7646);
        assert_eq!(config_space(&export, 1)[32], 1);
        export.read_only = true;
        assert_eq!(features(&export), 0x1_7400_1666);
        assert_eq!(config_space(&export, 1)[36..60], [0; 24]);
        assert_eq!(PROTOCOL_FEATURES, 0xb22b);
    }
}
