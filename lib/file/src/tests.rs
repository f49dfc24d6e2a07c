//! Disks on real files: memory in several pieces, reads past the end of a file, and failed syncs.

use super::*;
use proptest::prelude::*;
use spline_types::Fault;
use std::fs::File;

fn reopened(file: &File, flags: rustix::fs::OFlags) -> OwnedFd {
    let path = format!("/proc/self/fd/{}", file.as_raw_fd());
    rustix::fs::open(path, flags | rustix::fs::OFlags::CLOEXEC, rustix::fs::Mode::empty())
        .expect("opens again")
}

/// Two disks: one that bypasses the page cache, if the file system supports that, and one that uses
/// it.
fn disks(bytes: u64) -> Vec<(File, Disk)> {
    use rustix::fs::OFlags;
    let disk = |direct: bool| {
        let file = tempfile::tempfile().expect("creates");
        file.set_len(bytes).expect("sizes");
        let direct = direct.then(|| reopened(&file, OFlags::RDWR | OFlags::DIRECT));
        let (buffered, syncs) = (reopened(&file, OFlags::RDWR), reopened(&file, OFlags::RDONLY));
        (file, Disk::new(buffered, direct, syncs).expect("a disk"))
    };
    vec![disk(true), disk(false)]
}

fn range(offset: u64, length: u64) -> ByteRange {
    ByteRange::new(offset, length).expect("fits")
}

#[test]
fn what_lies_behind_the_end_does_not_count_as_read() {
    for (_, disk) in disks(1000) {
        let mut buffer = vec![9; 1024];
        let done = disk
            .serve(BlockOp::Read, range(0, 1024), false, Buffer::Into(&mut buffer))
            .expect("reads");
        assert_eq!(done.moved, 1000);
        // Direct IO may change the rest of the last sector, if the buffer happens to be aligned.
        // Callers fill it with zeros.
        assert!(buffer[..1000].iter().all(|byte| *byte == 0));
    }
}

#[test]
fn more_pieces_than_a_system_call_takes_are_moved() {
    for (file, disk) in disks(1 << 20) {
        let mut memory: Vec<[u8; 3]> =
            (0..2500u32).map(|at| [at as u8, (at >> 8) as u8, 7]).collect();
        let pieces: Vec<RawPiece> = memory
            .iter_mut()
            .map(|piece| RawPiece { start: piece.as_mut_ptr(), length: 3 })
            .collect();
        // SAFETY: `memory` is there until the end, and is not looked at meanwhile.
        unsafe { disk.execute(BlockOp::Write, range(5, 7500), true, &pieces) }.expect("writes");
        let mut found = vec![0; 7500];
        std::os::unix::fs::FileExt::read_exact_at(&file, &mut found, 5).expect("reads");
        assert!(found == memory.as_flattened());
    }
}

#[test]
fn after_a_failed_sync_nothing_is_written_and_all_is_read() {
    let file = tempfile::tempfile().expect("creates");
    file.set_len(4096).expect("sizes");
    let unsyncable = File::open("/dev/null").expect("opens").into();
    let disk = Disk::new(file.into(), None, unsyncable).expect("a disk");
    let write = || disk.serve(BlockOp::Write, range(0, 3), false, Buffer::From(&[1; 3]));
    write().expect("writes");
    let failed =
        disk.serve(BlockOp::Flush, ByteRange::EMPTY, false, Buffer::None).expect_err("cannot sync");
    assert_eq!((failed.fault(), disk.is_damaged()), (Fault::Internal, true));
    assert_eq!(write(), Err(DiskError::Damaged));
    let another = Disk::new(
        disk.buffered.try_clone().expect("clones"),
        None,
        disk.buffered.try_clone().expect("clones"),
    );
    assert!(another.expect("a disk").is_damaged(), "for all who have it open");
    disk.serve(BlockOp::Read, range(0, 3), false, Buffer::Into(&mut [0; 3])).expect("reads");
}

/// Whether the call is there: Linux has it from 6.5 on, and a container may refuse it.
fn has_cachestat() -> bool {
    // SAFETY: the kernel refuses the descriptor before it looks at the other arguments.
    unsafe { libc::syscall(CACHESTAT, -1, 0, 0, 0) };
    std::io::Error::last_os_error().raw_os_error() == Some(libc::EBADF)
}

#[test]
fn only_data_that_is_all_in_the_page_cache_counts_as_cached() {
    let [(_, direct), (file, disk)] = <[_; 2]>::try_from(disks(1 << 20)).expect("two");
    let written = |disk: &Disk| {
        disk.serve(BlockOp::Write, range(0, 65_536), true, Buffer::From(&[7; 65_536]))
            .expect("writes");
    };
    let is_cached = |at, length| disk.cached(range(at, length)).is_some();
    written(&direct);
    assert!(
        direct.cached(range(0, 4096)).is_none() || direct.direct.is_none(),
        "reads bypass the cache"
    );
    assert!(!is_cached(0, 65_536), "nothing is there yet");
    written(&disk);
    assert_eq!((is_cached(0, 65_536), is_cached(4095, 2)), (has_cachestat(), has_cachestat()));
    assert!(!is_cached(4096, 65_536), "the end is missing");
    // This puts zeros into the cache, which are better told as a hole.
    disk.serve(BlockOp::Read, range(0, 1 << 20), false, Buffer::Into(&mut vec![0; 1 << 20]))
        .expect("reads");
    assert!(!is_cached(0, 1 << 20));
    file.set_len(8192).expect("cuts");
    assert!(!is_cached(0, 65_536), "the file has become shorter");
}

#[test]
fn a_buffer_that_does_not_fit_is_refused() {
    let [(_, disk), _] = <[_; 2]>::try_from(disks(4096)).expect("two");
    for (op, buffer) in [
        (BlockOp::Read, Buffer::None),
        (BlockOp::Write, Buffer::From(&[0; 2])),
        (BlockOp::Write, Buffer::Into(&mut [0; 3])),
    ] {
        assert!(disk.serve(op, range(0, 3), false, buffer).is_err(), "{op:?}");
    }
}

proptest! {
    #[test]
    fn pieces_behind_some_bytes_are_the_rest(
        lengths in prop::collection::vec(0usize..9, 0..9),
        skip in 0usize..80,
    ) {
        let bytes: Vec<u8> = (0..80).collect();
        let mut at = 0;
        let pieces: Vec<RawPiece> = lengths.iter().map(|length| {
            at += length;
            RawPiece { start: bytes[at - length..].as_ptr().cast_mut(), length: *length }
        }).collect();
        let rest: Vec<RawPiece> = behind(&pieces, skip).collect();
        prop_assert_eq!(
            rest.iter().map(|piece| piece.length).sum::<usize>(), at.saturating_sub(skip)
        );
        if let Some(first) = rest.first() {
            prop_assert_eq!(first.start.addr(), bytes[skip..].as_ptr().addr());
        }
    }
}
