//! The file engine over real files, direct and buffered.

use super::*;
use crate::config::FileIo;
use crate::engine::tests::request;
use crate::engine::{OpenError, OpenOptions};
use proptest::prelude::*;
use spline_types::Extent;
use std::path::Path;
use std::time::Duration;

const SIZE: u64 = 4 << 20;

fn image(dir: &Path, name: &str) -> PathBuf {
    let path = dir.join(name);
    std::fs::File::create(&path).expect("creates").set_len(SIZE).expect("sizes");
    path
}

fn files(root: &Path, io: FileIo) -> Files {
    Files::new(vec![root.to_owned()], io, BufferPool::new()).waiting(Duration::from_millis(20))
}

fn open(files: &Files, path: &Path) -> Result<FileEngine, OpenError> {
    files.open(path, &OpenOptions::default())
}

/// Executes a request without a payload.
async fn ask(engine: &FileEngine, op: BlockOp, at: u64, bytes: u64) -> Result<EngineAnswer, Fault> {
    engine.execute(request(op, at, bytes), Bytes::new()).await
}

async fn read(engine: &FileEngine, offset: u64, length: u64) -> Vec<u8> {
    match ask(engine, BlockOp::Read, offset, length).await {
        Ok(EngineAnswer::Data(parts)) => parts.concat(),
        other => panic!("read answered {other:?}"),
    }
}

async fn write(engine: &FileEngine, offset: u64, data: Vec<u8>) {
    let written =
        engine.execute(request(BlockOp::Write, offset, data.len() as u64), data.into()).await;
    assert_eq!(written, Ok(EngineAnswer::Done));
}

/// Every way in which a file can be served here.
fn engines(dir: &Path) -> Vec<(&'static str, PathBuf, FileEngine)> {
    engines_over(dir, |_| {})
}

/// As [`engines`], over files that `make` has changed.
fn engines_over(dir: &Path, make: impl Fn(&Path)) -> Vec<(&'static str, PathBuf, FileEngine)> {
    let engine = |(io, way)| {
        let path = image(dir, way);
        make(&path);
        let engine = open(&files(dir, io), &path).expect("opens");
        (way, path, engine)
    };
    [(FileIo::Direct, "direct"), (FileIo::Buffered, "buffered")].map(engine).into()
}

#[tokio::test]
async fn what_is_written_is_read() {
    let dir = tempfile::tempdir().expect("temporary directory");
    for (way, path, engine) in engines(dir.path()) {
        write(&engine, 8192, vec![1; 8192]).await;
        write(&engine, 8192 + 511, vec![2; 1026]).await;
        let durable = BlockRequest { fua: true, ..request(BlockOp::Write, 4096, 4096) };
        let payload = Bytes::from(vec![3; 4096]);
        assert_eq!(engine.execute(durable, payload).await, Ok(EngineAnswer::Done), "{way}");
        let data = read(&engine, 4096, 12288).await;
        let expected =
            [vec![3; 4096], vec![1; 511], vec![2; 1026], vec![1; 8192 - 511 - 1026]].concat();
        assert!(data == expected, "{way} reads something else");
        assert!(read(&engine, 8191, 3).await == [3, 1, 1], "{way}");
        assert_eq!(ask(&engine, BlockOp::Flush, 0, 0).await, Ok(EngineAnswer::Done));
        engine.close().await;
        assert!(std::fs::read(&path).expect("reads")[4096..16384] == expected, "{way}");
        let late = ask(&engine, BlockOp::Read, 0, 512).await;
        assert_eq!(late, Err(Fault::Fenced), "{way}: nothing is served after the close");
    }
}

#[tokio::test]
async fn zeroed_and_discarded_ranges_read_as_zeros() {
    let dir = tempfile::tempdir().expect("temporary directory");
    for (way, _, engine) in engines(dir.path()) {
        for op in [
            BlockOp::Discard,
            BlockOp::WriteZeroes { no_hole: false, fast: false },
            BlockOp::WriteZeroes { no_hole: true, fast: false },
        ] {
            for (offset, length) in [(4096, 8192), (5000, 9000), (100, 10)] {
                write(&engine, 0, vec![9; 65536]).await;
                let done = ask(&engine, op, offset, length).await;
                assert_eq!(done, Ok(EngineAnswer::Done), "{way} {op:?}");
                let mut expected = vec![9; 65536];
                expected[offset as usize..(offset + length) as usize].fill(0);
                assert!(
                    read(&engine, 0, 65536).await == expected,
                    "{way} {op:?} {offset} {length}"
                );
            }
        }
    }
}

#[tokio::test]
async fn status_tells_data_from_holes() {
    let dir = tempfile::tempdir().expect("temporary directory");
    for (way, _, engine) in engines(dir.path()) {
        write(&engine, 1 << 20, vec![1; 1 << 20]).await;
        let status = |offset, length| ask(&engine, BlockOp::Status, offset, length);
        let (hole, data) = (Extent { length: 1 << 20, hole: true, zero: true }, 1 << 20);
        let data = Extent { length: data, hole: false, zero: false };
        let tail = Extent { length: 2 << 20, ..hole };
        assert_eq!(
            status(0, SIZE).await,
            Ok(EngineAnswer::Extents(vec![hole, data, tail])),
            "{way}"
        );
        let inside = Extent { length: 4096, ..data };
        assert_eq!(
            status((1 << 20) + 4096, 4096).await,
            Ok(EngineAnswer::Extents(vec![inside])),
            "{way}"
        );
    }
}

/// An image may have any length, but a guest sees whole blocks.
#[tokio::test]
async fn all_of_a_file_is_served_whatever_its_length() {
    let dir = tempfile::tempdir().expect("temporary directory");
    for bytes in [1usize, 511, 513, 4095, 1_000_001, (1 << 20) + 3700] {
        let image: Vec<u8> = (0..bytes).map(|at| (at % 251) as u8 + 1).collect();
        let make = |path: &Path| std::fs::write(path, &image).expect("writes");
        for (way, path, engine) in engines_over(dir.path(), make) {
            let size = engine.geometry().size;
            assert_eq!(size, bytes.next_multiple_of(512) as u64, "{way}");
            let mut whole = image.clone();
            whole.resize(size as usize, 0);
            assert!(read(&engine, 0, size).await == whole, "{way} bytes={bytes}");
            let status = ask(&engine, BlockOp::Status, 0, size).await;
            let data = Extent { length: size, hole: false, zero: false };
            assert_eq!(status, Ok(EngineAnswer::Extents(vec![data])), "{way} bytes={bytes}");

            // Reading and discarding do not change the length of the file.
            let block = size - 512;
            for op in [
                BlockOp::Discard,
                BlockOp::WriteZeroes { no_hole: true, fast: false },
                BlockOp::Flush,
            ] {
                let range = if op == BlockOp::Flush { (0, 0) } else { (block, 512) };
                let done = ask(&engine, op, range.0, range.1).await;
                assert_eq!(done, Ok(EngineAnswer::Done), "{way} {op:?}");
                whole[block as usize..].fill(0);
                assert!(
                    op == BlockOp::Flush || read(&engine, 0, size).await == whole,
                    "{way} {op:?}"
                );
            }
            assert_eq!(std::fs::metadata(&path).expect("is there").len(), bytes as u64, "{way}");
            // A write to the last block extends the file to whole blocks. Together with its page,
            // it may use direct IO.
            for length in [512, size % 4096, 4096] {
                let at = (size - length.clamp(512, size)) as usize;
                whole[at..].fill(length as u8 | 7);
                write(&engine, at as u64, whole[at..].to_vec()).await;
                assert!(
                    read(&engine, 0, size).await == whole,
                    "{way} bytes={bytes} length={length}"
                );
            }
            engine.close().await;
            assert!(std::fs::read(&path).expect("reads") == whole, "{way} bytes={bytes}");
        }
    }
}

#[tokio::test]
async fn all_of_a_file_that_can_only_be_read_is_served() {
    let dir = tempfile::tempdir().expect("temporary directory");
    let path = dir.path().join("seed");
    std::fs::write(&path, [5; 700]).expect("writes");
    for io in [FileIo::Direct, FileIo::Buffered] {
        let files = files(dir.path(), io);
        let file = std::fs::File::open(&path).expect("opens").into();
        let opened = files.lock_and_inspect(&path, file, false, None).expect("is fine");
        let engine = files.serve(&path, opened);
        assert!(engine.traits().read_only);
        assert_eq!(read(&engine, 0, 1024).await, [[5; 700].as_slice(), &[0; 324]].concat());
        assert_eq!(ask(&engine, BlockOp::Flush, 0, 0).await, Ok(EngineAnswer::Done));
        engine.close().await;
    }
}

#[tokio::test]
async fn a_lock_that_is_let_go_of_soon_is_waited_for() {
    let dir = tempfile::tempdir().expect("temporary directory");
    let path = image(dir.path(), "disk");
    let held = std::fs::File::open(&path).expect("opens");
    held.lock().expect("locks");
    let files = files(dir.path(), FileIo::Direct);
    assert!(matches!(open(&files, &path), Err(OpenError::Held(_))));
    let files = files.waiting(Duration::from_secs(60));
    let (begun, opening) = std::sync::mpsc::channel();
    let opener = std::thread::spawn(move || {
        begun.send(()).expect("the test waits");
        open(&files, &path).map(drop)
    });
    opening.recv().expect("begins");
    assert!(!opener.is_finished(), "nothing is opened while it is locked");
    drop(held);
    opener.join().expect("ends").expect("opens when the lock is free");
}

#[tokio::test]
async fn a_file_is_opened_once_and_only_below_a_root() {
    let dir = tempfile::tempdir().expect("temporary directory");
    let (root, outside) = (dir.path().join("root"), dir.path().join("outside"));
    std::fs::create_dir(&root).expect("creates");
    std::fs::create_dir(&outside).expect("creates");
    let path = image(&root, "disk");
    let secret = image(&outside, "secret");
    std::os::unix::fs::symlink("../outside/secret", root.join("link")).expect("links");
    std::os::unix::fs::symlink("disk", root.join("alias")).expect("links");
    let files = files(&root, FileIo::Direct);

    let engine = open(&files, &path).expect("opens");
    assert!(matches!(open(&files, &root.join("alias")), Err(OpenError::Held(_))));
    assert!(matches!(
        files.open(&path, &OpenOptions { read_only: true, ..OpenOptions::default() }),
        Err(OpenError::Held(_))
    ));

    engine.close().await;
    open(&files, &path).expect("opens again").close().await;

    for bad in
        [&secret, &root.join("link"), &root.join("none"), &root.join("../outside/secret"), &root]
    {
        let refused = open(&files, bad).err();
        assert!(matches!(refused, Some(OpenError::NotFound(_))), "{} {refused:?}", bad.display());
    }

    std::fs::write(root.join("empty"), "").expect("writes");
    assert!(matches!(open(&files, &root.join("empty")), Err(OpenError::NotFound(_))));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn of_writes_to_one_place_the_last_to_come_wins() {
    let dir = tempfile::tempdir().expect("temporary directory");
    for (way, path, engine) in engines(dir.path()) {
        for round in 0..100u8 {
            // Long ones first, which take longer.
            let lengths = [1 << 20, 256 << 10, 65_536, 4096, 512];
            let writes = (1..).zip(lengths).map(|(number, length)| {
                let data = vec![round.wrapping_mul(7) ^ number; length as usize];
                engine.execute(request(BlockOp::Write, 0, length), data.into())
            });
            for written in futures_util::future::join_all(writes).await {
                assert_eq!(written, Ok(EngineAnswer::Done));
            }
            let found = read(&engine, 0, 1 << 20).await;
            for (number, from, to) in [
                (5, 0, 512),
                (4, 512, 4096),
                (3, 4096, 65_536),
                (2, 65_536, 256 << 10),
                (1, 256 << 10, 1 << 20),
            ] {
                let right =
                    found[from..to].iter().all(|byte| *byte == round.wrapping_mul(7) ^ number);
                assert!(right, "{way} {} round={round} number={number}", path.display());
            }
        }
        engine.close().await;
    }
}

/// After a gateway was killed, its borrower still has the file, locked.
#[tokio::test]
async fn a_file_that_its_borrower_has_kept_is_served_again() {
    let dir = tempfile::tempdir().expect("temporary directory");
    let (path, other) = (image(dir.path(), "disk"), image(dir.path(), "other"));
    let files = files(dir.path(), FileIo::Direct);
    let old = open(&files, &path).expect("opens");
    let loan = old.lend(true).await.expect("lends");
    assert!(loan.direct.is_some() && old.release().await);
    drop(old);
    let refused = open(&files, &path).map(drop);
    assert!(matches!(refused, Err(OpenError::Held(_))), "{refused:?}");
    let options = OpenOptions { kept: Some(Arc::new(loan.buffered)), ..OpenOptions::default() };
    let elsewhere =
        files.open(&other, &options).expect("what is shown is not the file of this name");
    assert_ne!(
        fstat(&elsewhere.file.disk.buffered).expect("a file").st_ino,
        fstat(options.kept.as_ref().expect("some")).expect("a file").st_ino
    );
    let new = files.open(&path, &options).expect("is recognised");
    new.close().await;
    open(&files, &path).expect("is given back").close().await;
}

/// A nebd that borrowed a file for reading can not write it, whatever it does.
#[tokio::test]
async fn who_reads_gets_descriptors_for_reading() {
    let dir = tempfile::tempdir().expect("temporary directory");
    let path = image(dir.path(), "disk");
    let engine = open(&files(dir.path(), FileIo::Direct), &path).expect("opens");
    let loan = engine.lend(false).await.expect("lends");
    for fd in [&loan.buffered, &loan.syncs].into_iter().chain(&loan.direct) {
        assert_eq!(rustix::io::pwrite(fd, &[1; 512], 0), Err(Errno::BADF));
    }
    engine.mark_sync_failed();
    assert!(
        matches!(engine.lend(true).await, Err(OpenError::Internal(_))),
        "nobody writes it any more"
    );
}

#[tokio::test]
async fn a_file_that_took_the_name_of_another_is_not_the_known_one() {
    let dir = tempfile::tempdir().expect("temporary directory");
    let (path, other) = (image(dir.path(), "disk"), image(dir.path(), "other"));
    let files = files(dir.path(), FileIo::Direct);
    let engine = open(&files, &path).expect("opens");
    let known = OpenOptions { known: Some(engine.traits().identity), ..OpenOptions::default() };
    engine.close().await;
    files.open(&path, &known).expect("opens again").close().await;
    let moved = dir.path().join("moved");
    std::fs::rename(&path, &moved).expect("renames");
    std::fs::rename(&other, &path).expect("renames");
    let refused = files.open(&path, &known).map(drop);
    assert!(
        matches!(&refused, Err(OpenError::Replaced(why)) if why.contains("another volume")),
        "{refused:?}"
    );
    files.open(&moved, &known).expect("is the known one, wherever it is").close().await;
    open(&files, &path).expect("was not kept").close().await;
}

/// After concurrent writes to one file, each byte must have the value of its last writer.
/// Neighbours in a page must not undo each other, whichever of them uses direct IO.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn small_and_direct_writes_of_neighbours_do_not_undo_each_other() {
    let dir = tempfile::tempdir().expect("temporary directory");
    for (way, _, engine) in engines(dir.path()) {
        for round in 1..30u8 {
            // Overlapping pairs are sent one after the other, neighbours at the same time.
            let page = |at: u64| request(BlockOp::Write, at * 4096, 4096);
            let small = |at: u64| request(BlockOp::Write, at * 4096 + 3584, 1024);
            let pages = (0..8).filter(|at| at % 2 == 0).map(|at| (page(at), vec![round; 4096]));
            let smalls =
                (0..8).filter(|at| at % 2 == 1).map(|at| (small(at - 1), vec![round | 128; 1024]));
            let first: Vec<_> = pages.map(|(r, data)| engine.execute(r, data.into())).collect();
            futures_util::future::join_all(first).await;
            let mixed: Vec<_> = smalls
                .map(|(r, data)| engine.execute(r, data.into()))
                .chain((8..16).map(|at| engine.execute(page(at), vec![round; 4096].into())))
                .collect();
            futures_util::future::join_all(mixed).await;
            let data = read(&engine, 0, 16 * 4096).await;
            for at in (0..8usize).step_by(2) {
                let start = at * 4096;
                assert!(
                    data[start..start + 3584].iter().all(|b| *b == round),
                    "{way} round={round} page={at}"
                );
                assert!(
                    data[start + 3584..start + 4608].iter().all(|b| *b == round | 128),
                    "{way} page={at}"
                );
            }
            assert!(data[8 * 4096..].iter().all(|b| *b == round), "{way} round={round}");
        }
    }
}

#[derive(Clone, Debug)]
struct Step {
    op: u8,
    offset: usize,
    length: usize,
    fill: u8,
}

fn step() -> impl Strategy<Value = Step> {
    let shared_file = prop_oneof![
        (0usize..32, 1usize..9).prop_map(|(page, pages)| (page * 4096, pages * 4096)),
        (0usize..256, 1usize..64).prop_map(|(block, blocks)| (block * 512, blocks * 512)),
        (0usize..131_072, 1usize..10_000),
    ];
    (0u8..4, shared_file, 1u8..255).prop_map(|(op, (offset, length), fill)| Step {
        op,
        offset,
        length,
        fill,
    })
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(12))]
    #[test]
    fn a_file_behaves_like_memory(steps in prop::collection::vec(step(), 1..40)) {
        let runtime =
            tokio::runtime::Builder::new_current_thread().enable_all().build().expect("runtime");
        runtime.block_on(async {
            let dir = tempfile::tempdir().expect("temporary directory");
            for (way, _, engine) in engines(dir.path()) {
                let mut model = vec![0u8; 256 << 10];
                for Step { op, offset, length, fill } in steps.clone() {
                    let range = offset..offset + length;
                    match op {
                        0 => {
                            model[range].fill(fill);
                            write(&engine, offset as u64, vec![fill; length]).await;
                        }
                        1 => {
                            let data = read(&engine, offset as u64, length as u64).await;
                            assert!(data == model[range], "{way} offset={offset} length={length}");
                        }
                        _ => {
                            model[range].fill(0);
                            let op = BlockOp::WriteZeroes { no_hole: op == 2, fast: false };
                            let done = ask(&engine, op, offset as u64, length as u64).await;
                            assert_eq!(done, Ok(EngineAnswer::Done));
                        }
                    }
                }
                assert!(read(&engine, 0, model.len() as u64).await == model, "{way}");
            }
        });
    }
}

#[tokio::test]
async fn a_file_that_grows_is_a_larger_volume_and_one_that_shrinks_is_not_smaller() {
    let dir = tempfile::tempdir().expect("temporary directory");
    for (name, path, engine) in engines(dir.path()) {
        let mut status = engine.status();
        engine.file.look_at_size();
        assert!(!status.has_changed().expect("is there"), "{name}: nothing has happened");
        let file = std::fs::File::options().write(true).open(&path).expect("opens");
        // A last part of less than a block counts as a block.
        file.set_len(2 * SIZE - 412).expect("grows");
        engine.file.look_at_size();
        assert_eq!(status.borrow_and_update().size, 2 * SIZE, "{name}");
        assert_eq!(engine.geometry().size, 2 * SIZE, "{name}");
        file.set_len(2 * SIZE).expect("grows");
        engine.file.look_at_size();
        assert!(!status.has_changed().expect("is there"), "{name}: the same block");
        write(&engine, 2 * SIZE - 4096, vec![7; 4096]).await;
        assert_eq!(read(&engine, 2 * SIZE - 4096, 4096).await, [7; 4096], "{name}");
        file.set_len(SIZE).expect("shrinks");
        engine.file.look_at_size();
        assert!(!status.has_changed().expect("is there"), "{name}");
        assert_eq!(engine.geometry().size, 2 * SIZE, "{name}");
    }
}

/// The kernel gives up on a path with `..` if anything is renamed or mounted meanwhile.
#[test]
fn a_rename_elsewhere_does_not_fail_an_open() {
    let dir = tempfile::tempdir().expect("temporary directory");
    let root = dir.path();
    image(root, "disk");
    std::fs::create_dir(root.join("d")).expect("creates");
    std::os::unix::fs::symlink("d/../".repeat(500) + "disk", root.join("link")).expect("links");
    let (files, names) = (files(root, FileIo::Buffered), [image(root, "a"), root.join("b")]);

    std::thread::scope(|scope| {
        let renames = scope.spawn(|| {
            for at in 0..2000 {
                std::fs::rename(&names[at % 2], &names[1 - at % 2]).expect("renames");
            }
        });
        while !renames.is_finished() {
            open(&files, &root.join("link")).expect("opens");
        }
    });
}
