//! The limits of a file system. The manual states those that a user can meet.

/// Bytes of the unit in which files take space.
pub const BLOCK_BYTES: u64 = 4096;
/// Longest name of a file or an extended attribute, bytes.
pub const NAME_BYTES_MAX: usize = 255;
/// Longest target of a symbolic link, bytes.
pub const TARGET_BYTES_MAX: usize = 4095;
/// Largest size of a file, bytes.
pub const FILE_BYTES_MAX: u64 = 1 << 60;
/// Most hard links of a file, as on ext4.
pub const LINKS_MAX: u32 = 65_000;
/// Most data of one read or write, bytes.
pub const IO_BYTES_MAX: usize = 1 << 20;
/// Longest message, bytes.
pub const MESSAGE_BYTES_MAX: usize = 2 * IO_BYTES_MAX;
/// Most items of a list in a message or a row.
pub const LIST_ITEMS_MAX: usize = 1 << 16;
/// Longest text in a message, bytes.
pub const TEXT_BYTES_MAX: usize = 1024;
/// Most names in one answer to a listing.
pub const ENTRIES_MAX: u32 = 512;
/// Longest value of an extended attribute, bytes. Linux has the same limit.
pub const XATTR_BYTES_MAX: usize = 64 << 10;
/// Most extended attributes of a file.
pub const FILE_XATTRS_MAX: usize = 128;
/// Most bytes of all their values. One journal record removes them all.
pub const FILE_XATTR_BYTES_MAX: usize = 128 << 10;
/// Most locks of a file. Each new lock is compared with them all.
pub const FILE_LOCKS_MAX: usize = 4096;
/// Most locks of a file system. One journal record may drop them all.
pub const LOCKS_MAX: u64 = 16_384;
/// Most mounts of a file system.
pub const MOUNTS_MAX: usize = 1024;
/// Most requests of a mount that are under way.
pub const MOUNT_REQUESTS_MAX: usize = 8192;
/// Most bytes of a mount's unanswered requests, with the answers that they may get.
pub const WINDOW_BYTES: usize = 40 << 20;
/// Each request counts for at least so many of those bytes.
pub const REQUEST_WEIGHT_MIN: usize = WINDOW_BYTES / MOUNT_REQUESTS_MAX;
/// Most data that a mount acknowledges before the server has answered, bytes.
pub const EARLY_WRITE_BYTES_MAX: u64 = 8 << 20;
/// Files up to this size pass the file server. It answers them early, and writes many at once.
pub const SMALL_FILE_BYTES_MAX: u64 = 1 << 20;
/// Chunkservers write whole, aligned parts of this size fastest. No direct write is shorter.
pub const PART_BYTES: u64 = 64 << 10;
/// Most bytes of one grant.
pub const GRANT_BYTES: u64 = 32 << 20;
/// Most extents in one answer: twice as many as a read can meet.
pub const EXTENTS_MAX: usize = 2 * IO_BYTES_MAX / BLOCK_BYTES as usize;
/// Most quotas in one answer.
pub const QUOTAS_LISTED_MAX: usize = 512;
