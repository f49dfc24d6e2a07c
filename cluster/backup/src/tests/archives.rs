//! Objects that a lifecycle rule has moved to another storage class.

use super::damage::verify;
use super::simulated::{World, sweep};
use super::volume::Volume;
use crate::{Error, Store};

fn archive(world: &World, keys: &[String], class: &'static str) {
    world.state().classes.extend(keys.iter().map(|key| (key.clone(), class)));
}

/// For each backup: whether it is archived, and its damaged objects.
async fn notes(store: &Store) -> Vec<(bool, u64)> {
    let all = store.list_all().await.unwrap();
    all.iter().map(|listed| (listed.archived, listed.damaged_objects)).collect()
}

#[tokio::test]
async fn the_backup_after_a_sweep_sends_archived_data_again() {
    for class in ["GLACIER", "DEEP_ARCHIVE", "TAPE"] {
        let (world, mut volume) = (World::default(), Volume::new(2 << 30));
        let (store, first, second) =
            (world.store(), volume.cut(&[(0, 1), (1, 2), (512, 3)]), volume.cut(&[]));
        first.save(&store).await;
        second.save(&store).await;
        archive(&world, &world.keys("d/")[1..], class);

        let swept = sweep(&store).await.unwrap();
        assert_eq!(
            (swept.archived_objects, swept.damaged_objects, swept.is_blocked),
            (2, 0, false)
        );
        let verified = verify(&store, 100).await;
        assert_eq!(
            (verified.objects, verified.archived_objects, verified.damaged_objects),
            (1, 2, 0)
        );
        assert!(matches!(second.restore(&store).await, Err(Error::Archived(_))));

        assert_eq!(volume.cut(&[]).save(&store).await.info.label.own_bytes, 3 + 4);
        assert_eq!(notes(&store).await, [(true, 0), (true, 0), (false, 0)]);
        store.delete(&first.backup()).await.unwrap();
        store.delete(&second.backup()).await.unwrap();
        assert_eq!(sweep(&store).await.unwrap().archived_objects, 0);
        assert_eq!((world.keys("a/").len(), world.keys("d/").len()), (0, 3));
    }
}

#[tokio::test]
async fn a_class_that_can_be_read_at_once_is_no_archive() {
    let (world, mut volume) = (World::default(), Volume::new(1 << 30));
    let store = world.store();
    volume.cut(&[(0, 1)]).save(&store).await;
    archive(&world, &world.keys(""), "GLACIER_IR");

    assert_eq!(sweep(&store).await.unwrap().archived_objects, 0);
    assert_eq!(volume.cut(&[]).save(&store).await.info.label.own_bytes, 0);
}

#[tokio::test]
async fn archived_lists_and_manifests_stop_only_removals() {
    for folder in ["s/", ""] {
        let (world, mut volume) = (World::default(), Volume::new(1 << 30));
        let (store, first, second) = (world.store(), volume.cut(&[(0, 1)]), volume.cut(&[(1, 2)]));
        first.save(&store).await;
        second.save(&store).await;
        archive(&world, &world.keys(folder), "GLACIER");
        store.delete(&first.backup()).await.unwrap();

        let swept = sweep(&store).await.unwrap();
        assert_eq!((swept.is_blocked, swept.removed_objects, swept.damaged_objects), (true, 0, 0));
        assert_eq!(notes(&store).await, [(true, 0)]);
        assert_eq!(volume.cut(&[]).save(&store).await.info.label.own_bytes, 2 + 3);
        store.delete(&second.backup()).await.unwrap();
        assert_eq!(sweep(&store).await.unwrap().removed_objects, 6);
    }
}

#[tokio::test]
async fn a_class_with_tiers_is_judged_backup_by_backup() {
    let (world, mut volume) = (World::default(), Volume::new(1 << 30));
    let store = world.store();
    volume.cut(&[(0, 1), (1, 2), (2, 3)]).save(&store).await;
    let cold = world.keys("d/")[1..].to_vec();
    volume.cut(&[(3, 4)]).save(&store).await;
    archive(&world, &world.keys(""), "INTELLIGENT_TIERING");
    let warm = world.keys("").into_iter().filter(|key| !cold.contains(key)).collect();
    world.state().warm = warm;

    assert_eq!(sweep(&store).await.unwrap().archived_objects, 3);
    volume.cut(&[]).save(&store).await;
    assert_eq!(notes(&store).await, [(true, 0), (true, 0), (false, 0)]);
}

#[tokio::test]
async fn the_backup_after_a_verification_sends_archived_data_again() {
    let (world, mut volume) = (World::default(), Volume::new(1 << 30));
    let store = world.store();
    volume.cut(&[(0, 1)]).save(&store).await;
    archive(&world, &world.keys("d/"), "GLACIER");

    assert_eq!(verify(&store, 100).await.archived_objects, 1);
    volume.cut(&[]).save(&store).await;
    assert_eq!(notes(&store).await, [(true, 0), (false, 0)]);
}
