//! Limits the memory of committed entries that wait for `apply`.
//!
//! openraft reads all committed entries before it hands over the first; after a restart, that is
//! the whole log. So from `PREFETCH_BYTES_MAX` on it gets entries without their commands, and
//! these are read again when their turn comes. Called by `direct_log` and `adapter`. `bounded`.

use std::collections::VecDeque;
use std::io;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};

use futures_util::{Stream, TryStreamExt};
use openraft::EntryPayload;

use crate::log_store::{LogStore, READ_BYTES_MAX};
use crate::openraft_types::{Entry, command_bytes};
use crate::proposal_quota::{EntryCommand, EntryKind};

/// Most bytes of commands that openraft holds for one group, besides one entry.
const PREFETCH_BYTES_MAX: usize = 4 << 20;

/// What openraft has read of one log, and not yet handed over.
#[derive(Default)]
pub(crate) struct Prefetch {
    bytes: AtomicUsize,
    /// The end of what it has read. Entries before it are committed, so they do not change.
    end: AtomicU64,
}

impl Prefetch {
    /// Reads committed entries for openraft. Each must later pass [`Prefetch::restore`].
    pub(crate) fn read(
        self: Arc<Self>,
        log: &LogStore,
        range: Range<u64>,
    ) -> impl Stream<Item = io::Result<Entry>> + Send + use<> {
        self.end.fetch_max(range.end, Ordering::Relaxed);
        log.stream(range).map_ok(move |mut entry| {
            if let EntryPayload::Normal(command) = &mut entry.payload {
                if self.bytes.load(Ordering::Relaxed) < PREFETCH_BYTES_MAX {
                    self.bytes.fetch_add(command.bytes(), Ordering::Relaxed);
                } else {
                    *command = EntryCommand { kind: EntryKind::Omitted, ..EntryCommand::default() };
                }
            }
            entry
        })
    }

    /// Returns `entry` with its command. `reread` keeps following entries for the next call.
    pub(crate) async fn restore(
        &self,
        log: &LogStore,
        entry: Entry,
        reread: &mut VecDeque<Entry>,
    ) -> io::Result<Entry> {
        if !matches!(&entry.payload, EntryPayload::Normal(it) if it.kind == EntryKind::Omitted) {
            self.bytes.fetch_sub(command_bytes(&entry), Ordering::Relaxed);
            return Ok(entry);
        }

        let id = entry.log_id;
        while reread.pop_front_if(|it| it.log_id.index < id.index).is_some() {}
        if reread.is_empty() {
            let range = id.index..self.end.load(Ordering::Relaxed);
            *reread = log.read(range, READ_BYTES_MAX).await?.into();
        }
        reread
            .pop_front_if(|it| it.log_id == id)
            .ok_or_else(|| io::Error::other(format!("the log has lost a committed entry, id={id}")))
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use prometheus_client::registry::Registry;

    use super::*;
    use crate::host::{RaftConfig, RaftHost};
    use crate::ticker::tests::{Nothing, until};
    use crate::vocabulary::{GroupId, HostId, LogCommand, NodeId};

    const COMMAND_BYTES: usize = 256 << 10;
    const COMMANDS: usize = 3 * PREFETCH_BYTES_MAX / COMMAND_BYTES;

    fn payload(entry: &Entry) -> Option<Bytes> {
        let EntryPayload::Normal(it) = &entry.payload else { return None };
        Some(it.command.payload.clone())
    }

    #[tokio::test]
    async fn openraft_holds_only_a_part_of_a_long_log_and_all_is_restored() {
        let dir = tempfile::tempdir().expect("temporary directory");
        let mut config = RaftConfig::new(dir.path().to_owned(), HostId(1));
        (config.wal.segment_bytes, config.wal.spare_segments) = (32 << 20, 1);
        let host = RaftHost::open(config, &mut Registry::default()).await.expect("opens");
        let group =
            host.start_group(GroupId(1), NodeId(1), Box::new(Nothing)).await.expect("starts");
        group.bootstrap(&[NodeId(1)]).await.expect("is the only member");
        until("it leads", &group, |it| it.member.leads()).await;

        // A checkpoint would purge large entries soon.
        let no_checkpoint = group.member.checkpointing.lock().await;
        let written =
            Vec::from_iter((0..COMMANDS).map(|it| Bytes::from(vec![it as u8; COMMAND_BYTES])));
        for payload in &written {
            group.propose(LogCommand::new(Bytes::new(), payload.clone())).await.expect("commits");
        }
        let (log, prefetch) = (&group.member.log, Arc::<Prefetch>::default());
        let end = log.last().expect("has entries").index + 1;

        // The second round shows that the first has given its bytes back.
        for _ in 0..2 {
            let mut held = Vec::new();
            for range in [0..end / 2, end / 2..end] {
                let read = Arc::clone(&prefetch).read(log, range);
                held.extend(read.try_collect::<Vec<_>>().await.expect("reads"));
            }
            assert_eq!(held.iter().map(command_bytes).sum::<usize>(), PREFETCH_BYTES_MAX);

            let (mut restored, mut reread) = (Vec::new(), VecDeque::new());
            for entry in held {
                let entry = prefetch.restore(log, entry, &mut reread).await.expect("reads");
                restored.extend(payload(&entry));
            }
            assert!(restored == written);
        }

        drop(no_checkpoint);
        host.shutdown().await;
    }
}
