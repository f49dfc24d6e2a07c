use super::*;
use crate::driver::{BUFFERS, Driver};
use proptest::prelude::*;
use spline_types::{BlockSize, Invalid};

fn disk(read_only: bool) -> Disk {
    Disk { geometry: Geometry { size: 1 << 30, block_size: BlockSize::B4096 }, read_only }
}

/// Splits `bytes` bytes at `address` into buffers at the given places.
fn pieces(address: u64, bytes: u32, cuts: &[u32], writable: bool) -> Vec<(u64, u32, bool)> {
    let mut ends: Vec<u32> = cuts.iter().map(|cut| cut % bytes).filter(|cut| *cut > 0).collect();
    ends.push(bytes);
    ends.sort_unstable();
    ends.dedup();
    let starts = std::iter::once(0).chain(ends.clone());
    starts
        .zip(ends)
        .map(|(start, end)| (address + u64::from(start), end - start, writable))
        .collect()
}

struct Fixture {
    driver: Driver,
    result: Result<(Command, Segment), QueueError>,
    chain: Chain,
}

/// Offers a request of `readable` bytes and a writable part of `writable` bytes.
fn ask(
    readable: &[u8],
    writable: u32,
    cuts: (&[u32], &[u32]),
    writethrough: bool,
    disk: Disk,
) -> Fixture {
    let mut driver = Driver::new(64);
    driver.put(BUFFERS, readable);
    let mut parts = Vec::new();
    if !readable.is_empty() {
        parts.extend(pieces(BUFFERS, readable.len() as u32, cuts.0, false));
    }
    if writable > 0 {
        parts.extend(pieces(BUFFERS + (1 << 20), writable, cuts.1, true));
    }
    driver.chain(0, &parts);
    driver.offer(0);
    let mut queue = driver.queue();
    let mut chain = Chain::default();
    queue.fetch(&mut chain).expect("a sound chain");
    let result = parse(&mut chain, &driver.memory, disk, writethrough);
    Fixture { driver, result, chain }
}

fn header(kind: u32, sector: u64) -> Vec<u8> {
    [&kind.to_le_bytes()[..], &[0; 4], &sector.to_le_bytes()].concat()
}

fn wish_of(readable: &[u8], writable: u32) -> Command {
    ask(readable, writable, (&[], &[]), false, disk(false)).result.expect("framed").0
}

fn range(offset: u64, length: u64) -> ByteRange {
    ByteRange::new(offset, length).expect("fits")
}

fn ranged(kind: u32, sector: u64, sectors: u32, flags: u32) -> Vec<u8> {
    let range = [&sector.to_le_bytes()[..], &sectors.to_le_bytes(), &flags.to_le_bytes()].concat();
    [header(kind, 0), range].concat()
}

#[test]
fn every_type_is_understood() {
    let read = Command::Block { op: BlockOp::Read, range: range(512 * 7, 4096), fua: false };
    assert_eq!(wish_of(&header(VIRTIO_BLK_T_IN, 7), 4097), read);
    let data = [header(VIRTIO_BLK_T_OUT, 8), vec![1; 512]].concat();
    assert_eq!(
        wish_of(&data, 1),
        Command::Block { op: BlockOp::Write, range: range(4096, 512), fua: false }
    );
    let flush = Command::Block { op: BlockOp::Flush, range: ByteRange::EMPTY, fua: false };
    assert_eq!(wish_of(&header(VIRTIO_BLK_T_FLUSH, 0), 1), flush);
    assert_eq!(wish_of(&header(VIRTIO_BLK_T_GET_ID, 0), 21), Command::Serial);
    let discard = Command::Block { op: BlockOp::Discard, range: range(512, 1024), fua: false };
    assert_eq!(wish_of(&ranged(VIRTIO_BLK_T_DISCARD, 1, 2, 0), 1), discard);
    for (flags, no_hole) in [(0, true), (1, false)] {
        let op = BlockOp::WriteZeroes { no_hole, fast: false };
        let zeroes = Command::Block { op, range: range(512, 1024), fua: false };
        assert_eq!(wish_of(&ranged(VIRTIO_BLK_T_WRITE_ZEROES, 1, 2, flags), 1), zeroes);
    }
    assert_eq!(wish_of(&header(VIRTIO_BLK_T_IN, 7), 1), Command::Nothing);
}

#[test]
fn what_can_not_be_done_is_refused() {
    let invalid = |what| Command::Refused(Fault::Invalid(what));
    let unsupported = Command::Refused(Fault::Unsupported);
    assert_eq!(wish_of(&header(99, 0), 1), unsupported);
    assert_eq!(wish_of(&header(VIRTIO_BLK_T_IN, 0), 512), invalid(Invalid::Alignment));
    assert_eq!(
        wish_of(&[header(VIRTIO_BLK_T_OUT, 0), vec![0; 100]].concat(), 1),
        invalid(Invalid::Alignment)
    );
    assert_eq!(wish_of(&header(VIRTIO_BLK_T_IN, 2 << 20), 513), invalid(Invalid::PastEnd));
    assert_eq!(wish_of(&header(VIRTIO_BLK_T_IN, (2 << 20) - 1), 1025), invalid(Invalid::PastEnd));
    assert_eq!(wish_of(&header(VIRTIO_BLK_T_IN, u64::MAX / 256), 513), invalid(Invalid::PastEnd));
    assert_eq!(wish_of(&header(VIRTIO_BLK_T_IN, u64::MAX / 512), 513), invalid(Invalid::PastEnd));

    assert_eq!(wish_of(&ranged(VIRTIO_BLK_T_DISCARD, 0, 8, 1), 1), unsupported);
    assert_eq!(wish_of(&ranged(VIRTIO_BLK_T_WRITE_ZEROES, 0, 8, 2), 1), unsupported);
    assert_eq!(
        wish_of(&ranged(VIRTIO_BLK_T_DISCARD, 0, u32::MAX, 0), 1),
        invalid(Invalid::TooLarge)
    );
    assert_eq!(wish_of(&header(VIRTIO_BLK_T_DISCARD, 0), 1), invalid(Invalid::Flags), "no range");
    let two = [ranged(VIRTIO_BLK_T_DISCARD, 0, 8, 0), vec![0; 16]].concat();
    assert_eq!(wish_of(&two, 1), invalid(Invalid::Flags), "two ranges");

    let write = [header(VIRTIO_BLK_T_OUT, 0), vec![1; 512]].concat();
    for request in [
        &write,
        &ranged(VIRTIO_BLK_T_DISCARD, 0, 8, 0),
        &ranged(VIRTIO_BLK_T_WRITE_ZEROES, 0, 8, 0),
    ] {
        let asked = ask(request, 1, (&[], &[]), false, disk(true));
        assert_eq!(asked.result.expect("framed").0, Command::Refused(Fault::ReadOnly));
    }
}

#[test]
fn without_a_header_or_a_status_nothing_can_be_answered() {
    for (readable, writable) in [(15, 1), (16, 0), (0, 513)] {
        let asked = ask(&vec![0; readable], writable, (&[], &[]), false, disk(false));
        assert!(matches!(asked.result, Err(QueueError::Framing { .. })), "{readable} {writable}");
    }
}

#[test]
fn without_flushes_writes_are_durable_at_once() {
    let write = [header(VIRTIO_BLK_T_OUT, 0), vec![1; 512]].concat();
    for (request, fua) in [
        (&write, true),
        (&ranged(VIRTIO_BLK_T_WRITE_ZEROES, 0, 8, 0), true),
        (&header(VIRTIO_BLK_T_FLUSH, 0), false),
    ] {
        match ask(request, 1, (&[], &[]), true, disk(false)).result.expect("framed").0 {
            Command::Block { fua: got, .. } => assert_eq!(got, fua),
            other => panic!("{other:?}"),
        }
    }
}

#[test]
fn the_serial_is_cut_or_filled_up() {
    for room in [0, 5, 20, 30] {
        let asked = ask(&header(VIRTIO_BLK_T_GET_ID, 0), room + 1, (&[], &[7]), false, disk(false));
        asked.driver.put(BUFFERS + (1 << 20), &[0xee; 32]);
        let written = write_serial(&asked.driver.memory, &asked.chain.writable, "disk0");
        let mut expected = b"disk0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0".to_vec();
        expected.truncate(room as usize);
        assert_eq!(written as usize, expected.len());
        assert_eq!(asked.driver.get(BUFFERS + (1 << 20), expected.len()), expected);
        assert_eq!(asked.driver.get(BUFFERS + (1 << 20) + u64::from(written), 1), [0xee]);
    }
}

proptest! {
    /// virtio 1.2, 2.7.4: how a request is split into descriptors has no meaning.
    #[test]
    fn how_a_request_is_cut_into_buffers_does_not_matter(
        is_write in any::<bool>(),
        sectors in 1u32..40,
        readable_cuts in proptest::collection::vec(any::<u32>(), 0..20),
        writable_cuts in proptest::collection::vec(any::<u32>(), 0..20),
    ) {
        let bytes = sectors * 512;
        let payload: Vec<u8> = (0..bytes).map(|at| (at * 7 + at / 251) as u8).collect();
        let (request, writable) = if is_write {
            ([header(VIRTIO_BLK_T_OUT, 3), payload.clone()].concat(), 1)
        } else {
            (header(VIRTIO_BLK_T_IN, 3), bytes + 1)
        };

        let asked =
            ask(&request, writable, (&readable_cuts, &writable_cuts), false, disk(false));
        let (command, status) = asked.result.expect("framed");
        let op = if is_write { BlockOp::Write } else { BlockOp::Read };
        prop_assert_eq!(
            command, Command::Block { op, range: range(3 * 512, u64::from(bytes)), fua: false }
        );

        let data = if is_write { &asked.chain.readable } else { &asked.chain.writable };
        prop_assert_eq!(data.iter().map(|segment| segment.length).sum::<u32>(), bytes);
        if is_write {
            let mut got = Vec::new();
            for segment in data {
                let mut part = vec![0; segment.length as usize];
                asked.driver.memory.read(*segment, 0, &mut part);
                got.extend(part);
            }
            prop_assert_eq!(got, payload);
        }

        answer(&asked.driver.memory, status, BlkStatus::IoError);
        let last = if is_write { 0 } else { u64::from(bytes) };
        prop_assert_eq!(asked.driver.get(BUFFERS + (1 << 20) + last, 1), [1]);
    }
}
