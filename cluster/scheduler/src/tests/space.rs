//! Tables for disks that are nearly full.

use super::*;
use spline_types::space::TransferSpace;

const NEVER_FITS: TransferSpace = TransferSpace { held: 0, awaited: 30, never_fits: true };
const AWAITED: TransferSpace = TransferSpace { never_fits: false, ..NEVER_FITS };

/// Chunkserver 3 is full of old data, and can catch up in none of the copysets of these sizes.
fn stale(zones: &str, sizes: &[u64]) -> View {
    let mut view = view(zones, sizes.len() as u32);
    (view.at(3).full, view.at(3).free) = (true, 0);
    for (copyset, bytes) in view.copysets.iter_mut().zip(sizes) {
        (copyset.bytes, copyset.without_room, copyset.lagging) = (*bytes, ids(&[3]), ids(&[3]));
    }
    view
}

fn receiving(add: u32, remove: u32, transfer: TransferSpace) -> Moving {
    Moving { transfers: [(id(add), transfer)].into(), ..moving(add, remove, Repair) }
}

#[test]
fn stale_replicas_are_replaced_on_their_disk_one_at_a_time() {
    let mut view = stale("abc", &[50, 47]);
    assert_eq!(view.planned(), [change(2, &[3], 3, Repair)]);
    view.copysets[1].change = Some(moving(3, 3, Repair));
    assert_eq!(view.planned(), [], "the full disk does not cancel it");

    let second = &mut view.copysets[1];
    (second.members, second.without_room) = (ids(&[1, 2]), Vec::new());
    second.change = Some(Moving { has_left: true, ..moving(3, 3, Repair) });
    assert_eq!(view.planned(), [], "nor that the old replica has left");
    view.copysets[1].change = Some(Moving { has_left: true, ..receiving(3, 3, NEVER_FITS) });
    assert_eq!(view.planned(), [change(1, &[3], 3, Repair)], "the next one makes room for it");
}

#[test]
fn a_stale_replica_stays_unless_the_others_are_a_sound_quorum() {
    let events: [fn(&mut View); 3] = [
        |view| view.silence(2, 5),
        |view| view.at(2).is_maintained = true,
        |view| view.copysets[0].lagging = ids(&[2, 3]),
    ];
    for event in events {
        let mut view = stale("abc", &[60]);
        event(&mut view);
        view.is_held_up("no quorum");
        view.copysets[0].change = Some(moving(3, 3, Repair));
        assert_eq!(view.planned(), [Operator::Cancel(FIRST, Cause::Unsafe)]);
    }
}

#[test]
fn a_stale_replica_whose_disk_is_too_small_goes_elsewhere_or_stays() {
    let mut view = stale("abcc", &[60]);
    view.at(3).spare = 82;
    assert_eq!(view.planned(), [change(1, &[4], 3, Repair)]);
    view.at(4).spare = 82;
    view.is_held_up("has room");

    let mut alone = stale("abc", &[60]);
    alone.at(3).spare = 82;
    alone.is_held_up("has room");
    alone.at(3).spare = 80;
    assert_eq!(alone.planned(), [change(1, &[3], 3, Repair)], "full peers use half of the spare");
}

#[test]
fn only_a_rebuild_takes_space_up_to_the_limit_of_guests() {
    let mut view = view("abcc", 1);
    view.copysets[0].bytes = 97;
    (view.at(4).capacity, view.at(4).free, view.at(4).spare) = (125, 125, 25);
    view.at(3).is_draining = true;
    view.is_held_up("has room below 90 %");
    view.at(3).state = Gone;
    assert_eq!(view.planned(), [change(1, &[4], 3, Repair)]);

    view.copysets[0].members = ids(&[1, 2]);
    view.is_held_up("has room below 90 %");
    view.copysets[0].may_have_shrunk = true;
    assert_eq!(view.planned(), [change(1, &[4], None, Replicas)]);
    view.copysets[0].bytes = 113;
    view.is_held_up("has room: ");
}

#[test]
fn a_rebuild_from_full_peers_goes_on_when_it_has_filled_its_disk() {
    let mut view = view("abcc", 1);
    (view.at(3).state, view.copysets[0].bytes) = (Gone, 90);
    view.copysets[0].change = Some(moving(4, 3, Repair));
    (view.at(4).spare, view.at(4).free, view.at(4).full) = (20, 15, true);
    assert_eq!(view.planned(), []);
    view.copysets[0].bytes = 91;
    assert_eq!(view.planned(), [Operator::Cancel(FIRST, Cause::Newcomer)]);
}

#[test]
fn what_has_arrived_of_a_copy_counts_once() {
    let mut view = view("abcc", 2);
    (view.at(3).state, view.at(4).free) = (Gone, 60);
    view.copysets.iter_mut().for_each(|copyset| copyset.bytes = 48);
    let arrived = TransferSpace { held: 40, ..TransferSpace::default() };
    view.copysets[0].change = Some(receiving(4, 3, arrived));
    assert_eq!(view.planned(), [change(2, &[4], 3, Repair)]);
}

#[test]
fn a_nearly_full_disk_is_relieved_where_other_balancing_pauses() {
    let mut view = view("abcc", 3);
    (view.at(3).free, view.at(4).free) = (10, 10);
    assert_eq!(view.planned(), []);
    view.at(3).free = 1;
    assert_eq!(view.planned(), [change(1, &[4], 3, Balance)]);

    view.copysets[0].change = Some(moving(4, 3, Balance));
    view.at(4).free = 4;
    assert_eq!(view.planned(), [Operator::Cancel(FIRST, Cause::Newcomer)]);
}

#[test]
fn a_copy_that_waits_for_room_is_not_stuck_and_holds_up_no_other() {
    let (mut view, mut memory, start) = (view("abccc", 3), Memory::default(), Instant::now());
    view.at(3).state = Gone;
    view.copysets[..2].iter_mut().for_each(|it| it.change = Some(receiving(4, 3, AWAITED)));
    for second in [0, 1000] {
        memory.complete(&mut view, |_| 0, start + seconds(second));
        assert_eq!(view.planned(), [change(3, &[5], 3, Repair)]);
    }
}

#[test]
fn a_copy_that_never_fits_begins_again_once_and_then_waits_for_another_disk() {
    let (mut view, mut memory, start) = (view("abcc", 1), Memory::default(), Instant::now());
    view.at(3).state = Gone;
    view.copysets[0].change = Some(receiving(4, 3, NEVER_FITS));
    let cancel = [Operator::Cancel(FIRST, Cause::NoRoom)];
    memory.complete(&mut view, |_| 0, start);
    assert_eq!(view.planned(), []);
    memory.complete(&mut view, |_| 0, start + seconds(60));
    assert_eq!(view.planned(), cancel);

    memory.started(&cancel[0], &view, start + seconds(60));
    memory.complete(&mut view, |_| 0, start + seconds(1000));
    assert_eq!(view.planned(), []);
    view.servers.insert(id(5), server("c"));
    assert_eq!(view.planned(), cancel);
}
