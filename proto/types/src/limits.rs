//! Limits and fixed sizes that several crates share, with the relations between them checked at
//! compile time.

/// Bytes of a chunk.
pub const CHUNK_BYTES: u32 = 16 << 20;
/// Chunks of a segment. The metadata server allocates space in segments.
pub const SEGMENT_CHUNKS: u32 = 64;
/// Bytes of a segment.
pub const SEGMENT_BYTES: u64 = CHUNK_BYTES as u64 * SEGMENT_CHUNKS as u64;
/// Bytes of a checksummed block of a chunk. The chunkserver completes smaller writes to whole
/// blocks.
pub const CHUNK_BLOCK_BYTES: u32 = 4096;
/// Blocks of a chunk.
pub const CHUNK_BLOCKS: u32 = CHUNK_BYTES / CHUNK_BLOCK_BYTES;
/// Bytes of a part of a chunk. Chunkservers take disk space for a chunk in these steps, and give it
/// back in them.
pub const CHUNK_PART_BYTES: u32 = 64 << 10;
/// Smallest volume, bytes.
pub const VOLUME_BYTES_MIN: u64 = 1 << 20;
/// Smallest file system, bytes.
pub const FILE_SYSTEM_BYTES_MIN: u64 = 1 << 30;
/// Largest volume, bytes (64 TiB). Chunk indexes of such a volume fit in 32 bits with room to
/// spare.
pub const VOLUME_BYTES_MAX: u64 = 64 << 40;
/// Most data of one request, bytes. NBD clients are told this limit; larger requests are refused.
pub const REQUEST_BYTES_MAX: u32 = 32 << 20;
/// Most requests of one volume in flight. Further requests wait until others have ended
/// (`bounded`).
pub const VOLUME_INFLIGHT_REQUESTS: usize = 1024;
/// Most bytes of one volume in flight (`bounded`).
pub const VOLUME_INFLIGHT_BYTES: u64 = 64 << 20;
/// Longest volume name, bytes: below NBD's limit of 4096, and far above what people type.
pub const VOLUME_NAME_BYTES_MAX: usize = 255;

/// Lowest rate to which a move can be limited, bytes per second.
pub const MOVE_RATE_MIN: u64 = 1024;

const _: () = assert!(CHUNK_BYTES.is_multiple_of(CHUNK_BLOCK_BYTES));
const _: () = assert!(
    CHUNK_BYTES.is_multiple_of(CHUNK_PART_BYTES)
        && CHUNK_PART_BYTES.is_multiple_of(CHUNK_BLOCK_BYTES)
);
const _: () = assert!(VOLUME_BYTES_MAX / CHUNK_BYTES as u64 <= u32::MAX as u64);
const _: () = assert!(REQUEST_BYTES_MAX as u64 <= VOLUME_INFLIGHT_BYTES);
/// Bytes of an eighth of a chunk: the step in which changes are remembered and backed up.
pub const EIGHTH_BYTES: u32 = CHUNK_BYTES / 8;
/// Chunks that one request compares between two snapshots: 16 GiB, for an answer of 517 KiB at
/// most.
pub const DIFF_CHUNKS: u32 = 16 * SEGMENT_CHUNKS;
/// Most snapshots of a volume. Each may keep a map for each chunk.
pub const VOLUME_SNAPSHOTS_MAX: usize = 256;
/// Most backups of a volume in one store. A sweep reads the lists of all.
pub const VOLUME_BACKUPS_MAX: usize = 500;
/// Most layers below a clone. Each may cost a read one more round trip.
pub const LAYERS_MAX: usize = 8;
