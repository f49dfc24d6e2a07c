//! Compares our virtqueue with rust-vmm's `virtio-queue`. Each is the device of its own driver,
//! and both drivers write the same random rings.

use super::*;
use crate::driver::RINGS;
use ::virtio_queue::{Queue as Reference, QueueT};
use proptest::collection::vec;
use vm_memory::{FileOffset, GuestAddress, GuestMemoryMmap};

const SIZE: u16 = 16;
const TABLES: u64 = BUFFERS + 0x10_0000;
/// Two indirect tables, of so many descriptors each.
const TABLE_SIZE: u16 = 4;

/// Address, length, flags and next.
type Fields = (u64, u32, u16, u16);
/// Address, length, and whether the device writes it.
type Buffer = (u64, u32, bool);

/// Mostly sound descriptors of a table of `size`, and every kind of corrupt one.
fn descriptor(size: u16) -> impl Strategy<Value = Fields> {
    let address = prop_oneof![30 => BUFFERS..BUFFERS + 0x8000, 1 => Just(BASE + BYTES - 1)];
    let flags = prop::sample::select(&[0, WRITE, WRITE, NEXT, NEXT, NEXT | WRITE][..]);
    let buffer = (address, 0..3000u32, flags, 0..=size);

    let table = (0..2u64).prop_map(|number| TABLES + 16 * u64::from(TABLE_SIZE) * number);
    let bytes = prop_oneof![10 => Just(16 * u32::from(TABLE_SIZE)), 1 => 0..65u32];
    let flags = prop_oneof![10 => Just(INDIRECT), 1 => Just(INDIRECT | NEXT)];
    prop_oneof![6 => buffer, 1 => (table, bytes, flags, 0..size)]
}

fn driver(descriptors: &[Fields], indirect: &[Fields], first_index: u16) -> Driver {
    let driver = Driver::starting_at(SIZE, first_index);
    for (at, (address, length, flags, next)) in (0..).zip(descriptors) {
        driver.describe(at, *address, *length, *flags, *next);
    }
    for (at, (address, length, flags, next)) in (0..).zip(indirect) {
        driver.put(TABLES + 16 * at, &Driver::descriptor_bytes(*address, *length, *flags, *next));
    }
    driver
}

fn reference(driver: &Driver, first_index: u16, events: bool) -> (Reference, GuestMemoryMmap) {
    let region = driver.memory.regions().next().expect("one region");
    let file = FileOffset::new(region.file().try_clone_to_owned().expect("clones").into(), 0);
    let ranges = [(GuestAddress(BASE), BYTES as usize, Some(file))];
    let memory = GuestMemoryMmap::from_ranges_with_files(ranges).expect("maps");

    let mut queue = Reference::new(SIZE).expect("a power of two");
    queue.try_set_desc_table_address(GuestAddress(BASE + RINGS.0)).expect("aligned");
    queue.try_set_avail_ring_address(GuestAddress(BASE + RINGS.1)).expect("aligned");
    queue.try_set_used_ring_address(GuestAddress(BASE + RINGS.2)).expect("aligned");
    queue.set_next_avail(first_index);
    queue.set_next_used(first_index);
    queue.set_event_idx(events);
    queue.set_ready(true);
    (queue, memory)
}

fn buffers(chain: &Chain) -> Vec<Buffer> {
    let buffer = |writable| move |part: &Segment| (BASE + part.offset, part.length, writable);
    let readable = chain.readable.iter().map(buffer(false));
    readable.chain(chain.writable.iter().map(buffer(true))).collect()
}

proptest! {
    #[test]
    fn both_find_the_same_chains_and_write_the_same_used_ring(
        descriptors in vec(descriptor(SIZE), usize::from(SIZE)),
        indirect in vec(descriptor(TABLE_SIZE), 2 * usize::from(TABLE_SIZE)),
        requests in vec((0..SIZE, any::<u32>(), 0..3u16), 1..40),
        first_index in prop_oneof![Just(0), u16::MAX - 8..],
        events: bool,
    ) {
        let mut drivers = [(); 2].map(|()| driver(&descriptors, &indirect, first_index));
        let features = FEATURE_INDIRECT | if events { FEATURE_EVENT_INDEX } else { 0 };
        let mut start = QueueStart { next_available: first_index, ..drivers[0].start(features) };
        let mut ours = Queue::start(&mut start).expect("starts");
        let (mut theirs, memory) = reference(&drivers[1], first_index, events);

        let mut chain = Chain::default();
        for (head, written, distance) in requests {
            for driver in &mut drivers {
                driver.offer(head);
                driver.want(ours.used.wrapping_add(distance).wrapping_sub(1));
            }

            let found = theirs.pop_descriptor_chain(&memory).expect("a chain");
            prop_assert_eq!(found.head_index(), head);
            let found = Vec::from_iter(found);
            // It names no fault, but ends early.
            let is_whole = found.last().is_some_and(|last| !last.has_next());
            let found = found.iter().map(|it| (it.addr().0, it.len(), it.is_write_only()));
            let found = Vec::from_iter(found);

            match ours.fetch(&mut chain) {
                Ok(any) => {
                    prop_assert!(any && is_whole);
                    let filled = found.into_iter().filter(|(_, length, _)| *length > 0);
                    prop_assert_eq!((chain.head, buffers(&chain)), (head, filled.collect()));
                }
                Err(why) => {
                    // It leaves the first two checks to its caller, and ignores a `next` beside an
                    // indirect table.
                    let is_justified = !is_whole || match why {
                        QueueError::Order(_) => !found.is_sorted_by_key(|buffer| buffer.2),
                        QueueError::Outside(_) => {
                            found.iter().any(|buffer| buffer.0 + u64::from(buffer.1) > BASE + BYTES)
                        }
                        QueueError::Indirect(_) => {
                            descriptors.iter().any(|fields| fields.2 == INDIRECT | NEXT)
                        }
                        _ => false,
                    };
                    prop_assert!(is_justified, "{why}: {found:?}");
                    // A real queue would end here. Skipping the chain lets the case go on.
                    ours.next_available = ours.next_available.wrapping_add(1);
                    continue;
                }
            }

            ours.add_used(head, written);
            theirs.add_used(&memory, head, written).expect("in memory");
            prop_assert_eq!(ours.publish(), theirs.needs_notification(&memory).expect("in memory"));
            prop_assert_eq!(ours.listen(), theirs.enable_notification(&memory).expect("in memory"));

            let used_bytes = ring_bytes(SIZE).2 as usize;
            let [our_ring, their_ring] =
                drivers.each_ref().map(|it| it.get(BASE + RINGS.2, used_bytes));
            prop_assert_eq!(our_ring, their_ring);
        }
    }
}
