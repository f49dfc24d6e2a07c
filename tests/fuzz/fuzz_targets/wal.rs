//! Recovery of a write-ahead log from arbitrary segment files. Random bytes never have a valid
//! checksum. So an input is a script ([`script`]), which writes segments, batches and records with
//! valid checksums and then damages them.
//!
//! Recovery returns a log or an error. All entries of a log must be readable, and it must accept a
//! new entry. After it was opened again, everything must still be there (`acked_is_durable`).
//! Everything that was found at first must also survive a crash between any two changes. An error
//! must not change any byte.
#![no_main]

#[path = "wal/memory.rs"]
mod memory;
#[path = "wal/script.rs"]
mod script;

use bytes::Bytes;
use libfuzzer_sys::fuzz_target;
use memory::{Image, Memory};
use prometheus_client::registry::Registry;
use spline_raft::wal::{GroupLog, RecoveredLogs, Wal, WalDone, WalEntry, WalError};
use spline_raft::{GroupId, LogCommand, WalConfig};
use std::collections::BTreeMap;
use std::sync::{Arc, mpsc};
use std::time::Duration;

/// Size of a segment: the smallest one that is allowed.
pub const SEGMENT_BYTES: u64 = 16 << 10;
/// The crash comes before this many changes to files. Opening, appending and closing seldom need
/// more.
const CRASH_WITHIN: u8 = 12;

/// The groups, and the entries that were read.
type GroupContents = BTreeMap<u32, (GroupLog, Vec<WalEntry>)>;

fn open(memory: &Memory) -> Result<(Wal, RecoveredLogs), WalError> {
    let config = WalConfig {
        segment_bytes: SEGMENT_BYTES,
        spare_segments: 1,
        limit_bytes: 4 * SEGMENT_BYTES,
        max_bytes: 64 << 20,
        cache_bytes: 4 << 10,
        queue_bytes: 1 << 20,
        batch_bytes: 4 << 10,
        retry: Duration::from_millis(5),
        seal_after: None,
        ..WalConfig::default()
    };
    Wal::open_on(Arc::new(memory.clone()), config, &mut Registry::default())
}

fuzz_target!(|bytes: &[u8]| {
    let crash_after = bytes.last().map_or(0, |byte| byte % CRASH_WITHIN);
    let memory = Memory::new(script::run(bytes), crash_after.into());
    let before = memory.image();
    let (wal, recovered) = match open(&memory) {
        Ok(opened) => opened,
        Err(WalError::Corrupt { .. } | WalError::Version { .. }) => {
            assert!(memory.image() == before, "an error changed the files");
            return;
        }
        Err(error) => panic!("{error}"),
    };
    let mut found = GroupContents::new();
    for (group, log) in &recovered {
        assert_eq!(wal.group(*group).as_ref(), Some(log));
        found.insert(group.0, (log.clone(), entries(&wal, *group, log)));
    }
    let found_first = found.clone();
    for (group, (log, entries)) in &mut found {
        if log.next == u64::MAX {
            continue;
        }
        let command = LogCommand::new(Bytes::from_static(b"m"), Bytes::from_static(b"payload"));
        let entry = WalEntry { index: log.next, header: Bytes::from_static(b"header"), command };
        let (tell, told) = mpsc::channel();
        wal.append(
            GroupId(*group),
            vec![entry.clone()],
            WalDone::call(move |outcome| drop(tell.send(outcome))),
        );
        // The fuzzer's time limit finds an append that never ends.
        told.recv().expect("an append ends").expect("an append that continues the log succeeds");
        // A log without entries and purges starts at its first entry.
        log.first = if entries.is_empty() { entry.index } else { log.first };
        log.next += 1;
        entries.push(entry);
    }
    drop(wal);
    let (wal, recovered) =
        open(&memory).unwrap_or_else(|error| panic!("opened before, but not again: {error}"));
    for (group, (log, wanted)) in &found {
        let group = GroupId(*group);
        let again = recovered.get(&group).expect("a group was forgotten");
        assert_eq!(again, log);
        assert_eq!(&entries(&wal, group, again), wanted);
    }
    check_crash(memory.crashed(), &found_first);
});

/// Checks that a crash keeps everything that was found before it. Entries that were appended
/// meanwhile may exist or not.
fn check_crash(image: Image, found_first: &GroupContents) {
    let (wal, recovered) = open(&Memory::new(image, 0))
        .unwrap_or_else(|error| panic!("opened before, but not after a crash: {error}"));
    for (group, (log, wanted)) in found_first {
        let again = recovered.get(&GroupId(*group)).cloned().unwrap_or_default();
        assert_eq!((&again.vote, &again.purged), (&log.vote, &log.purged));
        let entries = entries(&wal, GroupId(*group), &again);
        assert!(
            entries.starts_with(wanted) && entries.len() <= wanted.len() + 1,
            "{again:?} {log:?}"
        );
    }
}

/// All entries of a group, which must have no gaps.
fn entries(wal: &Wal, group: GroupId, log: &GroupLog) -> Vec<WalEntry> {
    assert!(log.first <= log.next, "{log:?}");
    if let Some((upto, _)) = &log.purged {
        assert!(log.first > *upto, "{log:?}");
    }
    let entries =
        wal.read(group, log.first..log.next, u64::MAX).expect("what was recovered is readable");
    assert!(entries.iter().map(|entry| entry.index).eq(log.first..log.next), "{log:?}");
    entries
}
