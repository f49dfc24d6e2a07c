//! The log's interface types: limits, errors, completion.
//!
//! Used by the owner of a data directory ([`crate::host`]) and by every other module of the log.
//! Knows no file.

use std::io;
use std::path::PathBuf;
use std::time::Duration;

use bytes::Bytes;
use spline_disk::DiskQueue;
use spline_types::ClusterLevel;
use tokio::sync::oneshot;

use super::format::{BATCH_HEADER, LARGE_SECTOR, Record, SECTOR, SEGMENT_HEADER};

/// The log may take one part in this many of its disk before groups are asked for checkpoints. From
/// 16 GiB on, the usual limit applies.
const DISK_SHARE: u64 = 16;
/// The smallest segment that is made for a log that is stuck.
pub(super) const SMALLEST_SEGMENT: u64 = 2 << 20;
/// The least number of segments that a log may use: the one being written, and the previous one
/// while it is checkpointed.
const LEAST_SEGMENTS: u64 = 2;

/// Limits of one write-ahead log (`bounded`). The defaults suit one SSD with 100 copysets.
#[derive(Clone, Debug)]
pub struct WalConfig {
    /// Size of a segment file in bytes, a multiple of 4096. An entry must fit into one segment.
    pub segment_bytes: u64,
    /// Segments that are kept ready, so that an append never waits for a file to be filled with
    /// zeros.
    pub spare_segments: u32,
    /// If the segments in use are longer than this many bytes, [`super::Wal::pinning`] names the
    /// groups to checkpoint. Freed segments are kept for reuse as long as all files together fit
    /// [`WalConfig::usual_bytes`]; others are deleted.
    pub limit_bytes: u64,
    /// Most bytes of all segment files together. At this size no segment is added, and
    /// [`super::Wal::spare`] may return false.
    pub max_bytes: u64,
    /// Bytes of the newest entries that are kept in memory for reads. Entries that are not on disk
    /// yet are kept in any case.
    pub cache_bytes: u64,
    /// Most bytes that may wait to be written; one append may exceed this. Then entries are
    /// refused, so callers must limit what they have in flight. At least four times the largest
    /// entry.
    pub queue_bytes: u64,
    /// A batch is closed at this many bytes. One write and one sync cover at most this much, or one
    /// larger entry.
    pub batch_bytes: u64,
    /// How soon to try again after a segment could not be prepared, for example because the disk is
    /// full.
    pub retry: Duration,
    /// When the log has been idle for this long, or at most twice as long, it is sealed: an empty
    /// batch proves that the last records were complete. `None`: only when it is closed.
    pub seal_after: Option<Duration>,
    /// The cluster's level, which decides in which versions segments are written.
    pub level: ClusterLevel,
    /// The queue of the IO thread that writes the log. Without one, the log starts a thread of its
    /// own.
    pub queue: Option<DiskQueue>,
}

impl Default for WalConfig {
    fn default() -> Self {
        WalConfig {
            segment_bytes: 64 << 20,
            spare_segments: 2,
            limit_bytes: 1 << 30,
            max_bytes: 4 << 30,
            cache_bytes: 64 << 20,
            queue_bytes: 256 << 20,
            batch_bytes: 4 << 20,
            retry: Duration::from_secs(1),
            seal_after: Some(Duration::from_millis(500)),
            level: ClusterLevel::default(),
            queue: None,
        }
    }
}

impl WalConfig {
    /// Returns the limits for a log on a disk of `disk_bytes`, which it shares with the data that
    /// it protects. They are the usual limits, or less on a small disk, but always enough for the
    /// log to continue during a checkpoint.
    pub fn on_disk_of(disk_bytes: u64, segment_bytes: u64) -> WalConfig {
        let usual = WalConfig::default();
        let least = LEAST_SEGMENTS * segment_bytes;
        let limit_bytes = (disk_bytes / DISK_SHARE).min(usual.limit_bytes).max(least);
        let config = WalConfig { segment_bytes, limit_bytes, ..usual };
        WalConfig { max_bytes: config.max_bytes.max(config.usual_bytes()), ..config }
    }

    /// The size of all segment files when groups are first asked for checkpoints: the log's limit,
    /// the segment that exceeds it, and the spare ones that are used meanwhile.
    pub fn usual_bytes(&self) -> u64 {
        self.limit_bytes + (1 + u64::from(self.spare_segments)) * self.segment_bytes
    }

    /// Bytes at the end of a segment that are reserved for purges, votes and removals, because
    /// records that make room need room themselves.
    pub(super) fn reserve_bytes(segment_bytes: u64) -> u64 {
        (segment_bytes / 8).min(1 << 20)
    }

    /// How long a log may have no room before it counts as stuck: several times as long as
    /// checkpoints take.
    pub(super) fn stuck_after(&self) -> Duration {
        3 * self.retry
    }

    /// How long a log may have no room before writes are refused instead of waiting. Checkpoints on
    /// a slow disk take a while, and a guest treats a refusal as final.
    pub(super) fn full_after(&self) -> Duration {
        30 * self.retry
    }

    /// Most bytes of an encoded entry.
    pub(super) fn max_entry_bytes(&self) -> u64 {
        let reserve = WalConfig::reserve_bytes(self.segment_bytes);
        let reserve = reserve.next_multiple_of(LARGE_SECTOR as u64);
        let used = (SEGMENT_HEADER + BATCH_HEADER + SECTOR) as u64 + reserve;
        self.segment_bytes.saturating_sub(used)
    }

    /// Returns an error if the limits contradict each other.
    pub(super) fn ensure_valid(&self) -> Result<(), WalError> {
        let rules = [
            (self.segment_bytes.is_multiple_of(4096), "segment_bytes must be a multiple of 4096"),
            (self.segment_bytes >= 16 << 10, "segment_bytes must be at least 16384"),
            (self.segment_bytes <= 1 << 30, "segment_bytes must be at most 1 GiB"),
            (self.spare_segments >= 1, "spare_segments must be at least 1"),
            (self.limit_bytes >= 2 * self.segment_bytes, "limit_bytes must hold 2 segments"),
            (self.max_bytes >= self.limit_bytes, "max_bytes must not be below limit_bytes"),
            (!self.retry.is_zero(), "retry must not be zero"),
        ];
        match rules.iter().find(|(holds, _)| !holds) {
            Some((_, rule)) => Err(WalError::Config((*rule).to_owned())),
            None => Ok(()),
        }
    }
}

/// Most bytes of a vote or purge state. They are written again whenever their segment is recycled.
const MAX_STATE: usize = 64 << 10;

/// Returns the error for a vote or purge state that is too large.
pub(super) fn too_large(record: &Record) -> Option<io::Error> {
    let (Record::Vote(state) | Record::Purge(_, state)) = record else { return None };
    (state.len() > MAX_STATE).then(|| {
        let length = state.len();
        let message = format!("vote or purge state is too large, bytes={length} limit={MAX_STATE}");
        io::Error::new(io::ErrorKind::InvalidInput, message)
    })
}

/// Why a log could not be opened.
#[derive(Debug, thiserror::Error)]
pub enum WalError {
    /// The disk returned an error.
    #[error("write-ahead log io failed, action={action} path={path}: {source}")]
    Io {
        /// What was tried.
        action: &'static str,
        /// The file or directory.
        path: PathBuf,
        /// The system's error.
        source: io::Error,
    },
    /// There are bad bytes with valid ones after them, or a sector that may hold the last batch is
    /// unreadable. Acknowledged entries may be lost, so nothing is cut off. This replica must be
    /// rebuilt from its peers.
    #[error(
        "write-ahead log is damaged before its end; nothing was cut off; rebuild this replica \
         from its peers, segment={segment} offset={offset}"
    )]
    Corrupt {
        /// File name of the segment.
        segment: String,
        /// Byte offset of the first bad batch in it.
        offset: u64,
    },
    /// Written by another version of this program.
    #[error(
        "write-ahead log format is not known to this version; run the version that wrote it, \
         segment={segment} version={version}"
    )]
    Version {
        /// File name of the segment.
        segment: String,
        /// The version number found.
        version: u32,
    },
    /// Another process has the directory open.
    #[error("write-ahead log is in use by another process; stop it first, path={0}")]
    InUse(PathBuf),
    /// The configuration contradicts itself.
    #[error("write-ahead log configuration is invalid, {0}")]
    Config(String),
}

/// How to report that a record is durable, or why it never will be.
///
/// This happens on the log's IO thread, so it must only pass the result on (send, wake).
#[derive(Default)]
pub enum WalDone {
    /// Nobody waits.
    #[default]
    Nobody,
    /// A task waits.
    Oneshot(oneshot::Sender<io::Result<()>>),
    /// Called once with the outcome.
    Call(Box<dyn FnOnce(io::Result<()>) + Send>),
}

impl WalDone {
    /// Makes a `WalDone` and the receiver for its outcome.
    pub fn oneshot() -> (WalDone, oneshot::Receiver<io::Result<()>>) {
        let (sender, receiver) = oneshot::channel();
        (WalDone::Oneshot(sender), receiver)
    }

    /// Makes a `WalDone` that calls `tell` with the outcome.
    pub fn call(tell: impl FnOnce(io::Result<()>) + Send + 'static) -> WalDone {
        WalDone::Call(Box::new(tell))
    }

    pub(crate) fn complete(self, outcome: io::Result<()>) {
        match self {
            WalDone::Nobody => {}
            // If the receiver is gone, its caller was cancelled and needs no answer.
            WalDone::Oneshot(sender) => {
                let _ = sender.send(outcome);
            }
            WalDone::Call(tell) => tell(outcome),
        }
    }
}

/// What the log has of one group.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct GroupLog {
    /// Latest saved vote.
    pub vote: Option<Bytes>,
    /// Latest purge: the last purged index and the state saved with it.
    pub purged: Option<(u64, Bytes)>,
    /// Index of the first entry; equal to `next` if there is none.
    pub first: u64,
    /// Index that the next appended entry must have. If nothing was ever appended or purged this is
    /// 0, and any index is accepted.
    pub next: u64,
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;
    const GIB: u64 = 1 << 30;

    #[test]
    fn a_log_takes_a_sensible_share_of_its_disk() {
        // Disk, segment, limit, and what all files take together.
        let cases = [
            (100 * 1024 * GIB, 64 * MIB, GIB, GIB + 192 * MIB),
            (16 * GIB, 64 * MIB, GIB, GIB + 192 * MIB),
            (8 * GIB, 64 * MIB, 512 * MIB, 704 * MIB),
            (1500 * MIB, 64 * MIB, 128 * MIB, 320 * MIB),
            (512 * MIB, 32 * MIB, 64 * MIB, 160 * MIB),
            (0, 64 * MIB, 128 * MIB, 320 * MIB),
            // The largest segments that are allowed.
            (100 * GIB, GIB, 2 * GIB, 5 * GIB),
        ];
        for (disk, segment, limit, usual) in cases {
            let config = WalConfig::on_disk_of(disk, segment);
            assert!(
                config.ensure_valid().is_ok(),
                "disk={disk} segment={segment}: {:?}",
                config.ensure_valid()
            );
            assert_eq!((config.limit_bytes, config.usual_bytes()), (limit, usual), "disk={disk}");
            assert!(config.max_bytes >= usual);
        }
    }
}
