//! The checker notices damage, and operations do not panic on it.

use crate::calls::*;
use crate::fixture::*;
use crate::golden::sample;
use spline_files::codec::Codec;
use spline_files::*;
use spline_tree::{RESERVED_BYTES, Tree};

const DIRECTORY: &[u8] = b"I\x03\x01\0\0";
const FILE: &[u8] = b"I\x03\x01\0\x01";
const EXTENT: &[u8] = b"I\x03\x01\0\x01e\x01\x01";
const LOCKS: &[u8] = b"L\x03\x01\0\x01";
const TRIM: &[u8] = b"T\x03\x01\0\x01";

#[test]
fn each_missing_or_malformed_row_is_noticed() {
    let samples = [sample(), crate::tier::sample()];
    let rows =
        samples.iter().flat_map(|whole| whole.rows.changes.iter().map(move |row| (whole, row)));
    for (whole, (key, value)) in rows {
        for damaged in [None, Some([&value.clone().unwrap()[..], &[0]].concat().into())] {
            let mut fs = whole.clone();
            fs.rows.changes.insert(key.clone(), damaged);

            // The header's sum of bytes would notice them all, but nothing else refers to locks.
            let problems = fs.report().problems;
            let noticed = |text: &String| !text.starts_with("header: records") || key[..] == *LOCKS;
            assert!(problems.iter().any(noticed), "{}: {problems:?}", key.escape_ascii());
        }
    }
}

#[test]
fn each_contradiction_is_named() {
    let cases: &[(&[u8], usize, u64, &str)] = &[
        (b"H", 3, 65 * MIB, "have no owner"),
        (b"H", 4, 0, "was never given out"),
        (b"H", 6, MIB, "header: records"),
        (FILE, 1, 0o100_777, "contradicts the mode"),
        (FILE, 1, 0o010_640, "belongs to no regular file"),
        (FILE, 2, 1, "has 2 names, not 1"),
        (FILE, 2, 0, "names an orphan"),
        (FILE, 6, 0, "lies outside its file"),
        (FILE, 8, 1 << 30, "invalid time"),
        (FILE, 14, 7, "blocks: 7"),
        (DIRECTORY, 2, 3, "miscounts its subdirectories"),
        (DIRECTORY, 19, FIRST, "is its own ancestor"),
        (DIRECTORY, 19, 7, "has another parent"),
        (DIRECTORY, 20, 2, "position 3: was never given out"),
        (b"I\x01\x01nf", 0, 7, "names a missing inode"),
        (b"I\x01\x01nf", 1, 3, "is not listed"),
        (b"I\x03\x01\0\x02", 2, 1, "is no orphan"),
        (EXTENT, 0, RESERVED_BYTES + 2 * MIB, "another owner"),
        (EXTENT, 0, 0, "outside the volume"),
        (LOCKS, 1, 7, "have no mount"),
        (LOCKS, 6, 3, "are in conflict"),
        (TRIM, 0, 0, "must not be trimmed"),
        (b"N\x01\x01", 0, 8, "has a wrong number"),
        (b"N\x01\x01", 3, FIRST, "would reuse an inode number"),
        (b"N\x01\x02", 4, 2 * FIRST, "wrong range"),
    ];
    let whole = sample();
    for &(key, field, number, text) in cases {
        let mut fs = whole.clone();
        fs.set_field(key, field, number);
        let problems = fs.report().problems;
        assert!(problems.iter().any(|problem| problem.contains(text)), "{text}: {problems:?}");
    }
}

#[test]
fn a_report_counts_all_problems_and_shows_the_first() {
    let mut fs = Fixture::new();
    fs.rows.changes.insert(Default::default(), Some("the server's".into()));
    fs.rows.changes.extend((0..150).map(|byte| ([b'Z', byte][..].into(), Some("".into()))));
    let report = fs.report();
    assert_eq!((report.problem_count, report.problems.len()), (150, 100));
}

#[test]
fn extreme_numbers_in_rows_cause_no_panic() {
    let (mut fs, ino) = (sample(), Ino(FIRST + 1));
    let changes = [
        write(ino, 0, "xy"),
        write(ino, MIB, "x"),
        truncate(ino, 0),
        rename(link(ROOT, "d"), link(ROOT, "e")),
        Change::Lock { ino, lock: range(LockType::Unlocked, 1, 1) },
    ];
    for key in [b"H", b"I\x01\x01".as_slice(), FILE, EXTENT, LOCKS, TRIM] {
        let whole = fs.rows.clone();
        let mut row = whole.changes[key].clone().unwrap();
        let fields = std::iter::from_fn(|| u64::decode(&mut row).ok()).count();
        for (field, number) in (0..fields).flat_map(|field| [(field, 0), (field, u64::MAX)]) {
            fs.set_field(key, field, number);
            let _ = spline_tree::check(&fs.rows, &0.into());
            for change in &changes {
                let mut tree = Tree::new(&fs.rows);
                let _ = tree.change(request(A), change).and_then(|_| tree.finish());
            }
            fs.rows = whole.clone();
        }
    }
}
