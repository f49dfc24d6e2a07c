//! Recorded mounts, their inode numbers and their answers.

use crate::calls::*;
use crate::fixture::*;
use spline_files::limits::MOUNT_REQUESTS_MAX;
use spline_files::*;
use spline_tree::StoredAnswer;

const COUNTERS_OF_A: &[u8] = b"N\x01\x01";

fn record(fs: &mut Fixture, number: u64, received: u64) -> Result<(), Errno> {
    let answer =
        StoredAnswer { result: Ok(Value::Offset(number)), inodes: vec![], changed: vec![] };
    fs.run(|tree| tree.record(A, ChangeNumber(number), ChangeNumber(received), Some(&answer)))
}

#[test]
fn answers_stay_until_they_are_received() {
    let mut fs = Fixture::new();
    for (number, received) in [(2, 0), (4, 0), (300, 0), (301, 4)] {
        record(&mut fs, number, received).unwrap();
    }
    for (number, is_kept) in [(2, false), (4, false), (300, true), (301, true)] {
        let answer = fs.run(|tree| tree.stored_answer(A, ChangeNumber(number))).unwrap();
        assert_eq!(
            answer.map(|answer| answer.result),
            is_kept.then_some(Ok(Value::Offset(number)))
        );
    }
    assert_eq!(record(&mut fs, 301, 0), Err(Errno::Invalid));
    assert_eq!(fs.run(|tree| tree.mounts()).unwrap()[0].executed, ChangeNumber(301));
    fs.assert_whole();

    fs.set_field(COUNTERS_OF_A, 2, 2 * MOUNT_REQUESTS_MAX as u64);
    assert_eq!(record(&mut fs, 302, 4), Err(Errno::Invalid));
    assert_eq!(record(&mut fs, 302, 300), Ok(()));
}

#[test]
fn a_full_file_system_keeps_few_answers_of_a_mount_that_confirms_none() {
    let mut fs = Fixture::new();
    let (free, ino) = (fs.free_bytes(), fs.file("a"));
    (0..free / MIB).for_each(|at| fs.apply(write(ino, at * MIB, vec![1; MIB as usize])));

    let mut keep = |mount, number, received, changed| {
        let result = Ok(Value::Bytes(vec![0; BLOCK / 2].into()));
        let answer = StoredAnswer { result, inodes: vec![], changed };
        fs.run(|tree| {
            tree.record(mount, ChangeNumber(number), ChangeNumber(received), Some(&answer))
        })
    };
    let file = || vec![Subject::Inode(ino)];
    assert_eq!((1..3000).try_for_each(|number| keep(A, number, 0, file())), Err(Errno::NoSpace));

    assert_eq!(keep(B, 1, 0, file()), Ok(()), "another mount");
    (3000..3100).for_each(|number| keep(A, number, 0, vec![]).expect("an unlock"));
    assert_eq!(keep(A, 3100, 1, file()), Ok(()), "it confirms one");
    fs.assert_whole();
}

#[test]
fn a_new_range_of_inode_numbers_waits_for_the_commit() {
    let mut fs = Fixture::new();
    fs.set_field(COUNTERS_OF_A, 3, 2 * FIRST - 1);
    assert_eq!((fs.file("a"), fs.effects.needs_commit), (Ino(2 * FIRST - 1), false));
    assert_eq!((fs.file("b"), fs.effects.needs_commit), (Ino(3 * FIRST), true));
    fs.assert_whole();
}

#[test]
fn only_the_first_mount_ever_gets_the_root() {
    let mut fs = Fixture::new();
    record(&mut fs, 1, 0).unwrap();
    fs.run(|tree| [A, B].into_iter().try_for_each(|mount| tree.remove_mount(mount))).unwrap();
    fs.run(|tree| tree.add_mount(&Hello { user: User::default(), ..hello(A) })).unwrap();
    assert_eq!(fs.stat(ROOT).owner, USER);
    fs.assert_whole();
}
