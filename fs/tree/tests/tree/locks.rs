//! Locks of both families.

use crate::calls::*;
use crate::fixture::*;
use crate::{properties, strategies};
use proptest::collection::vec;
use proptest::prelude::*;
use spline_files::LockType::*;
use spline_files::codec::Codec;
use spline_files::limits::FILE_LOCKS_MAX;
use spline_files::*;
use spline_tree::{Progress, Request, Tree};

const BYTES: usize = 8;

proptest! {
    #![proptest_config(properties::config())]

    #[test]
    fn ranges_behave_like_single_bytes(
        steps in vec((0..2usize, strategies::lock_type(), 0..BYTES, 0..BYTES), 30),
    ) {
        let (mut fs, mut model) = (Fixture::new(), [[Unlocked; BYTES]; 2]);
        for (owner, wanted, one, other) in steps {
            let (first, last) = (one.min(other), one.max(other));
            let is_blocked = model[1 - owner][first..=last].iter().any(|&held| {
                [held, wanted].contains(&Exclusive) && ![held, wanted].contains(&Unlocked)
            });
            let change = Change::Lock { ino: ROOT, lock: range(wanted, first as u64, last as u64) };
            let result = fs.change_as(request([A, B][owner]), &change);
            assert_eq!(result.err(), is_blocked.then_some(Errno::Again));
            if !is_blocked {
                let own = &mut model[owner][first..=last];
                let weakens = own.iter().any(|&held| {
                    matches!((held, wanted), (Exclusive, Shared) | (Exclusive | Shared, Unlocked))
                });
                assert_eq!(fs.effects.unlocked == [ROOT], weakens);
                own.fill(wanted);
            }

            let mut found = [[Unlocked; BYTES]; 2];
            for LockInfo { mount, lock, .. } in fs.run(|tree| tree.locks(99)).unwrap() {
                let bytes = &mut found[usize::from(mount == B)];
                bytes[lock.first as usize..=lock.last as usize].fill(lock.lock_type);
            }
            let runs = model.iter().flat_map(|bytes| bytes.chunk_by(LockType::eq));
            let count = runs.filter(|run| run[0] != Unlocked).count() as u64;
            assert_eq!((found, fs.run(|tree| tree.lock_count())), (model, Ok(count)));
        }
        fs.assert_whole();
    }
}

#[test]
fn a_blocked_flock_conversion_loses_its_lock() {
    let mut fs = Fixture::new();
    let (ino, owner) = (ROOT, LockOwner { family: LockFamily::Flock, id: 5 });
    let flock = |lock_type| Change::Lock { ino, lock: Lock { owner, ..range(lock_type, 0, 0) } };
    let lock = range(Exclusive, 0, 9);
    fs.change_as(request(B), &Change::Lock { ino, lock }).unwrap();
    fs.change_as(request(B), &flock(Shared)).unwrap();
    fs.apply(flock(Shared));

    assert_eq!(fs.step(request(A), &flock(Exclusive)), Ok(Progress::Again));
    assert!(fs.effects.needs_commit && fs.effects.unlocked == [ino]);
    let mut tree = Tree::new(&fs.rows);
    assert_eq!(tree.change(request(A), &flock(Exclusive)), Err(Errno::Again.into()));
    assert_eq!(tree.blocker(), Some(B));

    fs.change_as(request(B), &Change::DropLocks { ino, owners: vec![owner] }).unwrap();
    fs.apply(flock(Exclusive));
    assert_eq!(fs.query(Query::TestLock { ino, lock }), Ok(Value::Lock(Lock { pid: 0, ..lock })));
    fs.run(|tree| tree.remove_mount(B)).unwrap();
    assert_eq!(fs.effects.unlocked, [ino]);
    assert_eq!(fs.run(|tree| tree.lock_count()), Ok(1));
}

#[test]
fn only_unlocks_and_replays_exceed_the_limit() {
    // Taking so many locks one by one is slow, so they are written as rows.
    let (mut fs, count) = (Fixture::new(), FILE_LOCKS_MAX as u64);
    let locks =
        (0..count).flat_map(|at| [A.to_bytes(), range(Shared, 4 * at, 4 * at + 2).to_bytes()]);
    let row = Vec::from_iter([count.to_bytes()].into_iter().chain(locks)).concat();
    fs.rows.changes.insert(b"L\x01\x01"[..].into(), Some(row.into()));
    fs.set_field(b"H", 11, count);

    let more = Change::Lock { ino: ROOT, lock: range(Shared, MIB, MIB) };
    assert_eq!(fs.change(more.clone()), Err(Errno::TooManyLocks));
    fs.change_as(Request { is_replay: true, ..request(A) }, &more).unwrap();
    fs.apply(Change::Lock { ino: ROOT, lock: range(Unlocked, 1, 1) });
}
