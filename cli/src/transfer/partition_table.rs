//! What the partition table of a raw image says of its disk, and whether a load contradicts that.
//! Pure.

use spline_types::BlockSize;
use std::ops::Range;

/// The first bytes of an image that have the MBR and the GPT's header, with either block size.
pub(super) const TABLE_BYTES: u64 = 8192;

const MBR_ENTRIES: Range<usize> = 446..510;
const MBR_SIGNATURE: [u8; 2] = [0x55, 0xaa];
const ENTRY_BYTES: usize = 16;
/// Offsets in an entry of the MBR.
const ENTRY_TYPE: usize = 4;
const ENTRY_START: usize = 8;
const ENTRY_LENGTH: usize = 12;
/// The only bit that the first byte of an entry may have.
const BOOTABLE: u8 = 0x80;
/// The type of the entry that stands for a GPT.
const PROTECTIVE: u8 = 0xee;

const GPT_SIGNATURE: &[u8] = b"EFI PART";
/// Offsets in the header of a GPT.
const GPT_HEADER_LENGTH: usize = 12;
const GPT_CHECKSUM: Range<usize> = 16..20;
const GPT_BACKUP_BLOCK: usize = 32;

/// The disk for which an image was partitioned.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct PartitionTable {
    /// An MBR does not tell it.
    pub(super) block_size: Option<BlockSize>,
    /// The disk has at least so many.
    blocks: u64,
}

impl PartitionTable {
    /// `None` if these first bytes of an image have no table. As for Linux, a GPT counts only if
    /// the MBR announces it.
    pub(super) fn of(head: &[u8]) -> Option<Self> {
        let (entries, _) = head.get(MBR_ENTRIES)?.as_chunks::<ENTRY_BYTES>();
        // The boot sector of a file system has the same signature, but code or text before it.
        if field(head, MBR_ENTRIES.end)? != MBR_SIGNATURE
            || entries.iter().any(|entry| entry[0] & !BOOTABLE != 0)
        {
            return None;
        }

        if entries.iter().any(|entry| entry[ENTRY_TYPE] == PROTECTIVE) {
            match [BlockSize::B512, BlockSize::B4096].map(|size| Self::of_gpt(head, size)) {
                // An image with both tables fits either block size.
                [Some(_), Some(large)] => return Some(Self { block_size: None, ..large }),
                [Some(only), None] | [None, Some(only)] => return Some(only),
                [None, None] => {}
            }
        }

        let end = |entry: &[u8; ENTRY_BYTES]| {
            let start = u32::from_le_bytes(field(entry, ENTRY_START)?);
            let length = u32::from_le_bytes(field(entry, ENTRY_LENGTH)?);
            // A protective entry may have the largest length, whatever the disk's size is.
            let has_length = entry[ENTRY_TYPE] != 0 && length != 0 && length != u32::MAX;
            has_length.then_some(u64::from(start) + u64::from(length))
        };
        Some(Self { block_size: None, blocks: entries.iter().filter_map(end).max()? })
    }

    fn of_gpt(head: &[u8], block_size: BlockSize) -> Option<Self> {
        let block =
            head.get(block_size.bytes() as usize..).filter(|it| it.starts_with(GPT_SIGNATURE))?;
        let length = u32::from_le_bytes(field(block, GPT_HEADER_LENGTH)?);
        let mut header = block.get(..length as usize)?.to_vec();
        let checksum = u32::from_le_bytes(field(&header, GPT_CHECKSUM.start)?);
        header[GPT_CHECKSUM].fill(0);

        let last = u64::from_le_bytes(field(&header, GPT_BACKUP_BLOCK)?);
        (crc_fast::crc32_iso_hdlc(&header) == checksum)
            .then_some(Self { block_size: Some(block_size), blocks: last.saturating_add(1) })
    }

    /// Why a guest would miss partitions, or parts of them, on such a volume. The length of a
    /// stream is not known at first.
    pub(super) fn contradiction(self, block_size: BlockSize, bytes: Option<u64>) -> Option<String> {
        let block_bytes = block_size.bytes();
        if let Some(own) = self.block_size.filter(|own| *own != block_size) {
            return Some(format!(
                "the image's partition table is for blocks of {} bytes, so a guest finds no \
                 partition with --block-size {block_bytes}",
                own.bytes()
            ));
        }

        let needed = self.blocks.saturating_mul(block_bytes.into());
        bytes.filter(|bytes| *bytes < needed).map(|bytes| {
            format!(
                "the image has {bytes} bytes, but its partition table needs {needed} with blocks \
                 of {block_bytes} bytes, so it is probably incomplete"
            )
        })
    }
}

fn field<const N: usize>(bytes: &[u8], offset: usize) -> Option<[u8; N]> {
    bytes.get(offset..)?.first_chunk().copied()
}

#[cfg(test)]
mod tests {
    use super::*;
    use BlockSize::{B512, B4096};

    fn mbr(kind: u8, start: u32, length: u32) -> Vec<u8> {
        let mut head = vec![0; TABLE_BYTES as usize];
        head[450] = kind;
        head[454..462].copy_from_slice([start, length].map(u32::to_le_bytes).as_flattened());
        head[510..512].copy_from_slice(&MBR_SIGNATURE);
        head
    }

    /// Of a disk with 100 blocks.
    fn gpt(block_size: BlockSize) -> Vec<u8> {
        let mut head = mbr(PROTECTIVE, 1, u32::MAX);
        let header = &mut head[block_size.bytes() as usize..][..92];
        header[..8].copy_from_slice(GPT_SIGNATURE);
        header[12] = 92;
        header[32] = 99;
        let checksum = crc_fast::crc32_iso_hdlc(header);
        header[16..20].copy_from_slice(&checksum.to_le_bytes());
        head
    }

    #[test]
    fn a_gpt_tells_the_block_size_and_the_length() {
        for (own, other) in [(B512, B4096), (B4096, B512)] {
            let table = PartitionTable::of(&gpt(own)).expect("has one");
            let bytes = 100 * u64::from(own.bytes());
            assert_eq!(table.block_size, Some(own));
            assert_eq!(table.contradiction(own, Some(bytes)), None);
            assert!(table.contradiction(own, Some(bytes - 1)).is_some());
            assert!(table.contradiction(other, None).is_some());
        }
    }

    #[test]
    fn an_mbr_tells_only_a_number_of_blocks() {
        let table = PartitionTable::of(&mbr(0x83, 256, 1792)).expect("has one");
        assert_eq!(table.block_size, None);
        assert_eq!(table.contradiction(B512, Some(1 << 20)), None);
        assert!(table.contradiction(B512, Some((1 << 20) - 1)).is_some());
        assert!(table.contradiction(B4096, Some(1 << 20)).is_some());
    }

    #[test]
    fn boot_code_and_damaged_or_stale_headers_are_no_table() {
        let with = |mut head: Vec<u8>, offset: usize, byte| {
            head[offset] = byte;
            head
        };
        for head in [
            Vec::new(),
            mbr(0, 0, 0),
            with(mbr(0x83, 1, 1), 462, b'B'),
            with(gpt(B4096), 4096 + 33, 1),
            with(gpt(B4096), 450, 0),
        ] {
            assert_eq!(PartitionTable::of(&head), None);
        }
    }
}
