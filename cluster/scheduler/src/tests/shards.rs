//! Where shards go, and when their disks can be spared.

use super::*;
use crate::removal_safety::{dependent, may_drain, may_maintain};
use crate::survival::{Survival, coding_limit};
use crate::topology::ShardState::{self, Away, Lost, Whole};
use spline_types::coding::{SHARDS, ShardTable};

const NOWHERE: [u32; SHARDS] = [0; SHARDS];

fn coding() -> Limits {
    Limits { codes: true, ..limits() }
}

fn order(version: u32, targets: [u32; SHARDS]) -> ShardChange {
    ShardChange {
        version,
        targets: targets.map(|raw| (raw > 0).then_some(id(raw))),
        ..ShardChange::default()
    }
}

/// One copyset with stripes, whose shards lie on 1 to 6.
fn coded(zones: &str) -> View {
    let mut view = view(zones, 1);
    let shards = &mut view.copysets[0].shards;
    shards.row.table =
        ShardTable::default().after(&order(1, [1, 2, 3, 4, 5, 6])).expect("is newer");
    shards.states = shards.row.table.iter().map(|shard| (shard, Whole)).collect();
    (shards.bytes, shards.may_have_stripes) = (1, true);
    view
}

impl View {
    fn mark(&mut self, raw: u32, state: ShardState) {
        let states = self.copysets[0].shards.states.iter_mut();
        states.filter(|(shard, _)| shard.chunkserver == id(raw)).for_each(|(_, it)| *it = state);
    }

    fn shard_orders(&self, limits: Limits) -> Vec<ShardChange> {
        let orders = self.under(limits).operators.into_iter();
        orders
            .filter_map(
                |it| if let Operator::Shards { change, .. } = it { Some(change) } else { None },
            )
            .collect()
    }

    /// The targets of the only order.
    fn targets(&self) -> Option<[u32; SHARDS]> {
        let orders = self.shard_orders(coding());
        assert!(orders.len() <= 1, "{orders:?}");
        Some(orders.first()?.targets.map(|id| id.map_or(0, ChunkserverId::get)))
    }
}

#[test]
fn first_shards_are_spread_over_all_disks_and_as_many_hosts_as_there_are() {
    let view = view("abcdefghijkl", 4).on("ABCABCABCABC");
    assert_eq!(view.shard_orders(limits()), []);

    let mut counts = [0; 12];
    for order in view.shard_orders(coding()) {
        let disks = Vec::from_iter(order.new_shards().map(|it| it.chunkserver.get() as usize - 1));
        assert_eq!(
            [0, 1, 2].map(|host| disks.iter().filter(|at| **at % 3 == host).count()),
            [2; 3]
        );
        disks.into_iter().for_each(|at| counts[at] += 1);
    }
    assert_eq!(counts, [2; 12]);

    let plan = view.on("ABCAAAAAAAAA").under(coding());
    assert!(plan.obstacles.concat().contains("4 copysets can not be coded"), "{plan:?}");
}

#[test]
fn lost_shards_are_rebuilt_only_from_four_others_or_after_a_salvage() {
    let mut view = coded("abcdefg");
    view.silence(4, 5);
    view.mark(4, Away);
    assert_eq!(view.targets(), None);
    view.silence(4, 3600);
    view.mark(5, Lost);
    assert_eq!(view.targets(), Some([0, 0, 0, 7, 5, 0]), "a running disk takes its own again");

    view.mark(6, Lost);
    assert_eq!(view.targets(), None);
    let row = &mut view.copysets[0].shards.row;
    row.written_off = row.table.iter().skip(3).collect();
    assert_eq!(view.targets(), Some([0, 0, 0, 7, 5, 6]));
}

#[test]
fn a_move_gives_way_to_a_rebuild_and_ends_without_its_disk() {
    let mut view = coded("abcdefgh");
    view.at(4).is_draining = true;
    assert_eq!(view.targets(), Some([0, 0, 0, 7, 0, 0]));

    view.copysets[0].shards.row.change = Some(order(2, [0, 0, 0, 7, 0, 0]));
    assert_eq!(view.targets(), None);
    let mut without_disk = view.clone();
    without_disk.silence(7, 61);
    view.mark(5, Lost);
    for view in [view, without_disk] {
        assert_eq!(view.shard_orders(coding()), [order(3, NOWHERE)]);
    }
}

#[test]
fn crowded_shards_and_those_of_a_fuller_disk_move() {
    assert_eq!(coded("abcdefg").on("ABCDDEF").targets(), Some([0, 0, 0, 7, 0, 0]));
    assert_eq!(coded("abcdefg").on("ABCDDEE").targets(), None);

    let mut view = coded("abcdefg");
    view.servers.values_mut().for_each(|it| (it.capacity, it.free) = (100 * GIB, 50 * GIB));
    view.copysets[0].shards.bytes = 10 * GIB;
    assert_eq!(view.targets(), None, "it would only change places");
    view.at(7).capacity *= 4;
    view.at(7).free = 400 * GIB;
    let mut round = round::Round::new(&view, coding());
    shard_placement::even_out(&mut round);
    let moved =
        Operator::Shards { copyset: FIRST, change: order(2, [7, 0, 0, 0, 0, 0]), reason: Balance };
    assert_eq!(round.operators, [moved]);
}

/// Gives the chunkservers, in order, devices with these names.
fn with_devices(mut view: View, devices: &str) -> View {
    view.servers.values_mut().zip(devices.chars()).for_each(|(it, name)| it.device = name.into());
    view
}

#[test]
fn shards_avoid_and_leave_a_device_that_has_one() {
    let survival = |disks, hosts| Some(Survival { disks, hosts });
    let shared = with_devices(coded("abcdefg").on("ABCABCC"), "1112212");
    assert_eq!(Survival::of_pool(&shared, true), survival(1, 1));
    assert_eq!(shared.targets(), Some([0, 0, 7, 0, 0, 0]));

    let empty = with_devices(view("abcdefg", 1).on("ABCABCC"), "1112212");
    assert_eq!(Survival::of_pool(&empty, false), None);
    assert_eq!(Survival::of_pool(&empty, true), survival(2, 1));
    assert!(empty.targets().is_some_and(|disks| disks.contains(&7)));

    let mut degraded = coded("abcdef");
    degraded.mark(6, Lost);
    assert_eq!(Survival::of_pool(&degraded, true), survival(1, 1));
}

#[test]
fn a_small_disk_limits_coding_unless_others_can_take_its_place() {
    let limit = |zones: &str| {
        let mut view = view(zones, 1);
        view.at(1).capacity = 10;
        coding_limit(&view)
    };
    assert_eq!([limit("abcdef"), limit("abcdefg")], [Some(40), None]);
}

#[test]
fn the_shards_that_a_salvage_has_chosen_are_left_alone_until_the_log_has_them() {
    let mut view = coded("abcdefg");
    view.mark(6, Lost);
    let row = &mut view.copysets[0].shards.row;
    row.change = Some(ShardChange { adopted: row.table.shards, ..order(2, NOWHERE) });
    assert_eq!(view.shard_orders(coding()), []);
}

#[test]
fn a_maintenance_is_refused_at_once_if_only_four_shards_answer() {
    let mut view = coded("abcdef");
    view.mark(5, Away);
    assert_eq!(may_maintain(&view, &ids(&[4])), Ok(()));
    view.mark(6, Away);
    assert!(may_maintain(&view, &ids(&[4])).is_err_and(|why| why.contains("away=4,5,6")));
    assert_eq!(may_maintain(&view, &ids(&[5])), Ok(()), "it is down already");
}

#[test]
fn shards_go_with_the_last_stripe_and_strays_with_a_newer_table() {
    let mut view = coded("abcdef");
    assert_eq!(view.shard_orders(limits()), []);
    view.copysets[0].shards.highest_held = 5;
    assert_eq!(view.shard_orders(limits()), [order(6, NOWHERE)]);
    view.copysets[0].shards.may_have_stripes = false;
    assert_eq!(
        view.shard_orders(limits()),
        [ShardChange { removes_all: true, ..order(6, NOWHERE) }]
    );

    view.copysets[0].shards.row.change = view.shard_orders(limits()).pop();
    view.mark(6, Lost);
    assert_eq!(view.shard_orders(limits()), [], "a lost shard does not cancel that");
}

#[test]
fn a_stop_leaves_four_shards_and_a_drain_six_disks() {
    let mut view = coded("abcdef");
    let depends = |view: &View, raw: &[u32]| dependent(view, &ids(raw), Duration::MAX);
    assert_eq!([depends(&view, &[4, 5]), depends(&view, &[4, 5, 6])], [0, 1]);
    view.mark(6, ShardState::Incomplete);
    assert_eq!([depends(&view, &[4]), depends(&view, &[4, 5])], [0, 1]);

    assert!(may_drain(&view, &ids(&[4]), coding()).is_err_and(|why| why.contains("a shard")));
    assert_eq!(may_drain(&coded("abcdefg"), &ids(&[4]), coding()), Ok(()));
}
