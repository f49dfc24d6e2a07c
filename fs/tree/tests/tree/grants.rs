//! Space for direct writes, and the maps that give it to files.

use crate::fixture::*;
use spline_files::limits::{BLOCK_BYTES, PART_BYTES};
use spline_files::*;
use spline_tree::Grantee;

const OF_A: Grantee = Grantee(A.0);

fn grant(fs: &mut Fixture) -> Span {
    fs.run(|tree| tree.grant(OF_A)).unwrap().unwrap()
}

fn part(grant: Span, number: u64) -> Span {
    Span { address: grant.address + number * PART_BYTES, length: PART_BYTES }
}

fn map(ino: Ino, offset: u64, span: Span) -> Change {
    Change::Map(Map { ino, offset, clears_setuid: false, span, receipts: Vec::new() })
}

#[test]
fn a_map_replaces_what_was_there_and_retires_it() {
    let mut fs = Fixture::large();
    let (ino, grant) = (fs.file("f"), grant(&mut fs));
    fs.apply(map(ino, MIB, part(grant, 0)));
    fs.apply(map(ino, MIB, part(grant, 1)));
    assert!(fs.effects.data.is_empty());

    let list = fs.run(|tree| tree.extents(ino, 0)).unwrap();
    assert_eq!(list.extents, [FileExtent { offset: MIB, span: part(grant, 1) }]);
    assert_eq!(list.size, MIB + PART_BYTES);
    assert_eq!(fs.run(|tree| tree.retired(9)), Ok(vec![part(grant, 0)]));
    fs.assert_whole();
}

#[test]
fn only_its_grantee_maps_a_block_and_only_once() {
    let mut fs = Fixture::large();
    let (ino, grant) = (fs.file("f"), grant(&mut fs));
    assert_eq!(fs.change_as(request(B), &map(ino, 0, part(grant, 0))), Err(Errno::Invalid));
    fs.apply(map(ino, 0, part(grant, 1)));
    fs.run(|tree| tree.abandon(OF_A, part(grant, 3))).unwrap();

    for span in [
        part(grant, 1),
        part(grant, 3),
        Span { length: 2 * PART_BYTES, ..part(grant, 0) },
        Span { address: grant.end(), length: BLOCK_BYTES },
        Span { address: 0, length: BLOCK_BYTES },
        Span { length: 1, ..part(grant, 0) },
        Span { length: u64::MAX, ..part(grant, 4) },
    ] {
        assert_eq!(fs.change(map(ino, MIB, span)), Err(Errno::Invalid), "{span:?}");
    }
    assert_eq!(fs.change(map(ino, 1, part(grant, 0))), Err(Errno::Invalid));
    fs.assert_whole();
}

#[test]
fn a_map_counts_against_a_quota() {
    let mut fs = Fixture::large();
    let top = fs.limited("q", Some(PART_BYTES), None);
    let (ino, grant) = (fs.make(top, "f", FileType::Regular), grant(&mut fs));
    fs.apply(map(ino, 0, part(grant, 0)));
    fs.apply(map(ino, 0, part(grant, 1)));
    assert_eq!(fs.change(map(ino, MIB, part(grant, 2))), Err(Errno::QuotaExceeded));
    fs.assert_whole();
}

#[test]
fn grants_are_limited_and_come_back_only_as_retired_space() {
    let mut fs = Fixture::large();
    let free = fs.free_bytes();
    let granted = std::iter::from_fn(|| fs.run(|tree| tree.grant(OF_A)).unwrap());
    let bytes: u64 = granted.map(|span| span.length).sum();
    assert_eq!((bytes, fs.free_bytes()), (128 * MIB, free));

    assert_eq!(fs.run(|tree| tree.revoke_grants(|it| it == OF_A)), Ok(false));
    assert_eq!(fs.run(|tree| tree.revoke_grants(|_| false)), Ok(true));
    let retired = fs.run(|tree| tree.retired(9)).unwrap();
    assert_eq!(retired.iter().map(|span| span.length).sum::<u64>(), bytes);
    fs.assert_whole();

    assert_eq!(Fixture::new().run(|tree| tree.grant(OF_A)), Ok(None), "space is short");
}
