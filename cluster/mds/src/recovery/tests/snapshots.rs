//! Snapshots, rollbacks and clones of which the backup knows nothing, or too much.

use super::*;
use crate::state::recovery::{Covers, Past, Rollback, ToldLayer};
use crate::state::snapshots::{Order, SnapshotId};

const A: VolumeId = VolumeId::new(2);
const CLONE: &str = r#"{"layered":true,"source":{"volume":2},"layer":{"id":{"volume":2,"era":1},"size":2147483648,"segments":[[0,1]]}}"#;

fn volume(id: u64, lineage: &str) -> (Key, String) {
    let rest = r#""size":2147483648,"block_size":512,"on_unavailable":"wait","created_ms":1,"epoch":5"#;
    (Key::Volume(VolumeId::new(id)), format!(r#"{{"id":{id},"name":"v{id}",{rest},"lineage":{lineage}}}"#))
}

/// A backup in which volume 2 is in era 4, with the snapshots 1 and 2.
fn rig(more: &[(Key, String)]) -> Rig {
    let snapshot = |era| {
        (
            Key::Snapshot(SnapshotId::new(2, era)),
            format!(r#"{{"name":"s{era}","stage":"listed","size":512,"created_ms":1}}"#),
        )
    };
    Rig::with(&[&[volume(2, r#"{"era":4}"#), snapshot(1), snapshot(2)], more].concat())
}

fn past(era: u64, before: u64, living: &[u64]) -> Past {
    let living = living.iter().copied().map(Era::new).collect();
    Past { volume: A, era: Era::new(era), before: Era::new(before), living, rollback: None }
}

/// A leader with a chunk of volume 2. With `whole` it has so many covered chunks of volume 3.
fn tells(copyset: u32, epoch: u64, past: Past, whole: Option<u32>) -> Holdings {
    let data = [(2, epoch, 0, 1 << copyset), (3, 5, 1, 1)];
    let mut holdings = leader(copyset, &data[..=usize::from(whole.is_some())]);
    holdings.inventories[0].pasts.push(past);
    holdings.inventories[0].covers.extend(whole.map(|whole| Covers {
        volume: VolumeId::new(3),
        end: 65,
        whole,
    }));
    holdings
}

/// Ends the census. A leader dies just before that, so all steps come twice.
fn end(mut rig: Rig, last: Holdings) -> Rig {
    rig.hear(last);
    let mut steps = rig.census.conclude(&rig.state, 1);
    steps.pop();
    steps.into_iter().for_each(|step| rig.log(step));
    rig.conclude();
    rig
}

fn titles(rig: &Rig) -> Vec<String> {
    rig.state.listed_of(A).map(|(id, _)| rig.state.title(id)).collect()
}

fn open_clone(era: u64, layers: &[(u64, u64)]) -> Step {
    let Step::Claims(mut claims) = testimony(3, 5, "clone", &[1]) else { unreachable!("a claim") };
    let told = claims[0].testimony.as_mut().expect("tells");
    let layer = |(id, era): &(u64, u64)| ToldLayer {
        id: SnapshotId::new(*id, *era),
        size: 2 * SEGMENT_BYTES,
        segments: [(1, vec![1])].into(),
    };
    (told.era, told.layers) = (Era::new(era), layers.iter().map(layer).collect());
    Step::Claims(claims)
}

fn layers(rig: &Rig) -> Vec<String> {
    rig.state.layers(rig.volume(3)).map(|layer| rig.state.title(layer.id)).collect()
}

#[test]
fn a_snapshot_lives_unless_the_backup_or_some_list_knows_its_end() {
    let pasts = [past(8, 4, &[1, 2, 3]), past(5, 6, &[2, 3, 5])];
    for first in 0..2 {
        let mut rig = rig(&[]);
        rig.hear(tells(1, 5, pasts[first].clone(), None));
        let rig = end(rig, tells(2, 5, pasts[1 - first].clone(), None));
        assert_eq!(titles(&rig), ["v2@s2", "v2@found-5", "v2@found-6", "v2@found-7"]);
        let before = rig.volume(2).lineage.era;
        assert!(before.get() > 8 + (1 << 20) && rig.state.level() == Level::SNAPSHOTS);
        let list = Order::Living { before, eras: [2, 5, 6, 7].map(Era::new).into() };
        assert_eq!(Vec::from_iter(rig.state.orders_for(CopysetId::new(2))), [(A, &list)]);
    }
}

#[test]
fn a_rollback_goes_on_only_if_it_may_be_unfinished() {
    let row = r#"[{"order":{"roll_back":{"snapshot":1,"epoch":5,"era":4}},"copysets":1,"left":[1]}]"#;
    let newer = Some(Rollback { epoch: Epoch::new(7), era: Era::new(5), snapshot: Era::new(2) });
    for (epoch, lives, rollback, due) in [
        (5, 1, None, Some(1)),
        (6, 1, None, None),
        (5, 2, None, None),
        (7, 2, newer, Some(2)),
        (8, 2, newer, None),
    ] {
        let past = Past { rollback, ..past(4 + u64::from(rollback.is_some()), 4, &[lives]) };
        let rig = end(rig(&[(Key::Errands(A), row.into())]), tells(1, epoch, past, None));
        assert_eq!(rig.state.rollback(A).map(|(to, _)| to.era.get()), due, "epoch={epoch}");
        assert_eq!(titles(&rig), [format!("v2@s{lives}")]);
    }
}

#[test]
fn a_deleted_volume_does_not_come_back_empty_and_an_import_is_not_deleted() {
    let rollback = Some(Rollback { epoch: Epoch::new(6), era: Era::new(5), snapshot: Era::new(0) });
    let rig = end(
        rig(&[volume(1, r#"{"provisional":true}"#)]),
        tells(1, 6, Past { rollback, ..past(5, 5, &[2]) }, None),
    );
    assert_eq!((rig.names(), rig.state.provisional().count()), (vec!["v1"], 0));
    assert_eq!(titles(&rig), ["v2@s2"]);
}

#[test]
fn a_known_clone_keeps_its_layer_and_gets_segments_unless_it_was_flattened() {
    let restored =
        |living, whole| end(rig(&[volume(3, CLONE)]), tells(1, 5, past(4, 4, &[living]), Some(whole)));
    let rig = restored(1, 0);
    assert_eq!(layers(&rig), ["v2@s1"]);
    assert_eq!([2, 3].map(|id| rig.state.segment_count(VolumeId::new(id))), [2, 2]);
    assert_eq!(restored(2, 128).volume(3).lineage.layer, None);
    assert!(restored(2, 127).volume(3).has_lost_layer());
}

#[test]
fn a_gateway_tells_layers_and_cuts_that_have_left_no_trace() {
    let mut rig = rig(&[]);
    rig.log(open_clone(2, &[(9, 1), (2, 4)]));
    let rig = end(rig, tells(1, 5, past(3, 1, &[]), Some(0)));
    assert_eq!(layers(&rig), ["found-9@found-1", "v2@found-4"]);
    assert!(rig.state.ready(SnapshotId::new(3, 1)).expect("is found").layered);
}

#[test]
fn the_layer_of_an_unknown_clone_is_lost_until_its_gateway_tells() {
    let mut rig = end(rig(&[]), tells(1, 5, past(4, 1, &[]), Some(1)));
    let clone = rig.volume(3);
    assert!(clone.has_lost_layer() && rig.state.segment_count(clone.id) == 2);
    assert!(sessions::may_open(&rig.state, &clone.name, None).is_err(), "copysets lack the list");
    rig.log(open_clone(1, &[(2, 2)]));
    assert_eq!(layers(&rig), ["v2@s2"]);
}
