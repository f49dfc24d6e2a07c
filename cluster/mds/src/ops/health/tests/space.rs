//! The status of disks that have no room, and the orders that make some.

use super::*;
use crate::ops::chunkservers::heartbeat_reply::{Orders, is_freeing, next_step};
use spline_metadata::command::LeaderReport;
use spline_metadata::record::Reason;
use spline_types::space::TransferSpace;

const MIB: u64 = 1 << 20;
const FIRST: CopysetId = CopysetId::new(1);

/// Chunkservers 1 to 3, and one copyset on them.
fn lab() -> Lab {
    let mut lab = Lab::empty(&["a", "b", "c"]);
    lab.create_copysets(&[[1, 2, 3]]);
    lab
}

/// A member's disk, of which guests may take 100 MiB.
fn disk(number: u32, used_mib: u64) -> Heartbeat {
    let replica = ReplicaId::new(id(number), 0);
    Heartbeat {
        capacity: 116 * MIB,
        spare: 16 * MIB,
        used: used_mib * MIB,
        full: used_mib >= 100,
        replicas: vec![ReplicaReport { copyset: FIRST, replica, ..ReplicaReport::default() }],
        ..Heartbeat::default()
    }
}

/// That of the leader, which has only the copyset.
fn leader(mib: u64) -> Heartbeat {
    let mut heartbeat = disk(1, mib);
    let leads = &mut heartbeat.replicas[0];
    (leads.leader, leads.term, leads.stored) = (true, 1, Some(mib * MIB));
    heartbeat
}

/// The copyset has 60 MiB, and chunkserver 3 has no room for them beside its old data.
fn hear_stale(lab: &mut Lab, third: Heartbeat, now: Instant) {
    let (mut first, mut third) = (leader(60), third);
    first.replicas[0].awaiting_snapshot = vec![ReplicaId::new(id(3), 0)];
    third.replicas[0].transfer = TransferSpace { held: 0, awaited: 60 * MIB, never_fits: true };
    lab.hear(1, first, now);
    lab.hear(2, disk(2, 60), now);
    lab.hear(3, third, now);
}

#[test]
fn a_full_disk_is_explained_and_only_what_helps_is_advised() {
    let mut lab = lab();
    let mut third = disk(3, 100);
    third.replicas[0].transfer.held = 30 * MIB;
    lab.hear(1, leader(60), lab.start);
    lab.hear(2, disk(2, 60), lab.start);
    lab.hear(3, third, lab.start);

    lab.says(lab.start, "pool default is 100 % full, 0 B are left: add disks; chunkserver 3 holds");
    lab.says(
        lab.start,
        "chunkserver 3 is full: add space to the same zone; chunkserver 3 holds 60 MiB of data, 10 \
         MiB of garbage that is not freed yet and 30 MiB of unfinished transfers",
    );

    let later = lab.start + DOWN_AFTER;
    lab.hear(1, leader(10), later);
    lab.hear(2, disk(2, 10), later);
    assert_eq!(lab.told(later), (Writes::GoOn, vec!["degraded", "down"]));
    assert_eq!(Survey::of(&lab.scene(later)).pools[0].available, 90 * MIB);
}

#[test]
fn a_member_without_room_stops_no_guest_and_gets_no_promise_unless_its_data_fits() {
    let mut lab = lab();
    let now = lab.start + DOWN_AFTER;
    hear_stale(&mut lab, disk(3, 100), now);
    assert_eq!(lab.told(now).0, Writes::GoOn);
    lab.says(now, "no room to catch up beside the old data in 1 copysets, so these replicas are");

    hear_stale(&mut lab, Heartbeat { capacity: 58 * MIB, ..disk(3, 50) }, now);
    lab.says(now, "they have no room to be rebuilt, so free 10 MiB or add a disk");
    lab.says(now, "chunkserver 3 has no room to catch up in 1 copysets, 10 MiB must be freed");
    assert!(Survey::of(&lab.scene(now)).left.is_empty());
}

#[test]
fn no_replacement_is_promised_without_a_quorum_of_other_members() {
    let mut lab = lab();
    let start = lab.start;
    hear_stale(&mut lab, disk(3, 100), start);

    let later = start + DOWN_AFTER;
    let (mut first, mut third) = (leader(60), disk(3, 100));
    first.replicas[0].awaiting_snapshot = vec![ReplicaId::new(id(3), 0)];
    third.replicas[0].transfer = TransferSpace { held: 0, awaited: 60 * MIB, never_fits: true };
    lab.hear(1, first, later);
    lab.hear(3, third, later);
    lab.says(later, "in 1 copysets, and guests wait in 1, because too few other members are up");
}

#[test]
fn an_election_is_not_blamed_on_members_that_are_up() {
    let mut lab = Lab::empty(&["a", "b", "c", "d", "e"]);
    lab.create_copysets(&[[1, 2, 3, 4, 5]]);
    let start = lab.start;
    hear_stale(&mut lab, disk(3, 100), start);

    // The leader has died, and three of the five members can elect the next one.
    let (now, mut third) = (start + DOWN_AFTER, disk(3, 100));
    third.replicas[0].transfer = TransferSpace { held: 0, awaited: 60 * MIB, never_fits: true };
    lab.hear(3, third, now);
    for number in [2, 4, 5] {
        lab.hear(number, disk(number, 60), now);
    }

    assert!(Survey::of(&lab.scene(now)).copysets[0].waits);
    lab.says(now, "so these replicas are replaced one at a time");
}

#[test]
fn guests_wait_only_for_a_disk_that_has_room_without_its_stale_data() {
    let mut lab = lab();
    let now = lab.start;
    let frees = |lab: &Lab, number| {
        is_freeing(&lab.state, &lab.topology, id(number), &Orders::default(), now)
    };

    hear_stale(&mut lab, disk(3, 100), now);
    assert!(frees(&lab, 3));
    lab.hear(2, disk(2, 100), now);
    assert!(!frees(&lab, 2), "it has caught up");

    hear_stale(&mut lab, Heartbeat { capacity: 66 * MIB, ..disk(3, 100) }, now);
    assert!(!frees(&lab, 3), "the present data does not fit");
}

#[test]
fn writes_are_not_called_refused_while_they_wait_for_stale_data() {
    let mut lab = lab();
    let mut writes_at = |second, used_mib, is_freeing| {
        let now = lab.start + Duration::from_secs(second);
        lab.hear(1, leader(60), now);
        lab.hear(2, disk(2, 60), now);
        lab.hear(3, disk(3, used_mib), now);
        lab.topology.note_freeing(id(3), is_freeing, now);
        lab.told(now).0
    };

    assert_eq!(writes_at(0, 100, false), Writes::Refused);
    assert_eq!(writes_at(1, 70, true), Writes::GoOn);
    let full = [100, 159, 160].map(|second| writes_at(second, 100, true));
    assert_eq!(full, [Writes::Wait, Writes::Wait, Writes::Refused]);
}

#[test]
fn no_rebuild_is_promised_on_a_disk_that_is_too_small() {
    let mut lab = lab();
    lab.register(4, "10.0.0.4:6800", "c");
    let now = lab.start + DOWN_AFTER;
    lab.hear(1, leader(60), now);
    lab.hear(2, disk(2, 60), now);
    let empty = |mib: u64| Heartbeat { capacity: mib * MIB, replicas: Vec::new(), ..disk(4, 0) };
    lab.hear(4, empty(58), now);
    lab.says(now, "no room to be rebuilt, so start what is down, or free 10 MiB or add a disk");
    lab.says(now, "chunkserver 4 has no room to rebuild 1 copysets, 10 MiB must be freed");
    lab.hear(4, empty(76), now);
    lab.says(now, "or they are rebuilt in 9 min");

    lab.hear(4, empty(58), now);
    let (chunkservers, until_ms) = (Members(vec![id(3)]), START_MS + 720_000);
    lab.decide(Decision::Maintain { chunkservers, now_ms: START_MS, until_ms });
    assert!(!lab.told(now).1.contains(&"no_room"), "maintenance needs no rebuild");
}

#[test]
fn a_pool_that_grows_steadily_is_told_before_it_is_nearly_full() {
    let (mut lab, mut now) = (lab(), Instant::now());
    for mib in 34..=40 {
        now += Duration::from_mins(10);
        lab.hear(1, leader(mib), now);
        [2, 3].into_iter().for_each(|number| lab.hear(number, disk(number, mib), now));
        lab.watch(now);
    }
    lab.says(now, "pool default has 60 MiB left, which last 10 h at the rate of the last day");
}

#[test]
fn a_replica_that_is_replaced_on_its_disk_leaves_before_the_new_one_is_added() {
    let mut lab = lab();
    let now = lab.start;
    let [first, second, old] = [1, 2, 3].map(|number| ReplicaId::new(id(number), 0));
    let report = |lab: &mut Lab, index: u64, members: Vec<ReplicaId>| {
        let report = LeaderReport { copyset: FIRST, term: 1, index, members, learners: Vec::new() };
        lab.state.apply(&Command::CopysetsReported { reports: vec![report] }).expect("applied");
    };
    let step = |lab: &Lab, now: Instant| {
        let row = lab.state.copyset(FIRST).expect("exists");
        let step = next_step(FIRST, row, row.change().expect("begun"), &lab.topology, now)?;
        Some((step.add, step.remove))
    };

    report(&mut lab, 1, vec![first, second, old]);
    lab.decide(Decision::StartChange {
        copyset: FIRST,
        members: Members([1, 2, 3].map(id).to_vec()),
        add: Members(vec![id(3)]),
        remove: Members(vec![id(3)]),
        reason: Reason::Repair,
    });
    hear_stale(&mut lab, disk(3, 60), now);
    assert_eq!(step(&lab, now), Some((vec![], vec![old])));
    assert_eq!(step(&lab, now + DOWN_AFTER), None, "the others are down");

    report(&mut lab, 2, vec![first, second]);
    assert_eq!(step(&lab, now), None, "the old replica is not deleted yet");
    lab.hear(3, Heartbeat::default(), now);
    assert_eq!(step(&lab, now), Some((vec![ReplicaId::new(id(3), 1)], vec![old])));
}
