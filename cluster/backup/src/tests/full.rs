//! Stores that take no write, not even an empty object, until something is removed.

use super::backups::half_done;
use super::damage::verify;
use super::simulated::{FOLDER, World, sweep};
use super::volume::Volume;
use crate::Error;

/// Makes the store full until so many bytes are removed.
fn fill(world: &World, excess: usize) {
    let bytes = world.state().bytes();
    world.state().quota = Some(bytes - excess);
}

/// Each of the three backups has data of its own, and the later ones name data of the first.
async fn three_backups() -> (World, [Volume; 3]) {
    let (world, mut volume) = (World::default(), Volume::new(1 << 30));
    let snapshots = [volume.cut(&[(0, 1), (1, 2)]), volume.cut(&[(1, 3)]), volume.cut(&[(1, 4)])];
    for snapshot in &snapshots {
        world.watch(snapshot);
        snapshot.save(&world.store()).await;
    }
    (world, snapshots)
}

#[tokio::test]
async fn a_store_far_over_its_quota_is_emptied_in_any_order() {
    for order in [[0, 1, 2], [2, 1, 0], [1, 0, 2]] {
        let (world, snapshots) = three_backups().await;
        let store = world.store();
        world.state().quota = Some(0);
        assert_eq!(store.probe().await.unwrap().warnings, ["full"]);

        for (deleted, index) in order.into_iter().enumerate() {
            assert!(store.delete(&snapshots[index].backup()).await.unwrap().was_full);
            assert_eq!(store.list_all().await.unwrap().len(), 2 - deleted);
        }
        assert_eq!(world.state().bytes(), 1, "the last mark");
    }
}

#[tokio::test]
async fn a_sweep_frees_what_a_backup_without_a_mark_has_left_to_others() {
    let (world, [first, second, third]) = three_backups().await;
    let store = world.store();
    world.state().quota = Some(0);
    store.delete(&first.backup()).await.unwrap();

    world.state().quota = None;
    for snapshot in [second, third] {
        assert!(!store.delete(&snapshot.backup()).await.unwrap().was_full);
        sweep(&store).await.unwrap();
    }
    assert_eq!(world.keys(""), world.keys("x/"));
}

#[tokio::test]
async fn the_mark_is_written_as_soon_as_it_fits_and_a_pin_holds() {
    let (world, [first, second, _]) = three_backups().await;
    let store = world.store();
    store.pin(&first.backup(), "clone").await.unwrap();
    world.state().pinned.insert("clone".into(), first.id());
    fill(&world, 1);

    let result = store.delete(&first.backup()).await;
    assert!(matches!(result, Err(Error::Full(text)) if text.contains("clone")));
    store.delete(&second.backup()).await.unwrap();
    assert_eq!(world.keys("x/"), [format!("{FOLDER}x/{}", second.id())]);
}

#[tokio::test(start_paused = true)]
async fn the_parts_of_a_failed_backup_go() {
    let (world, snapshot) = half_done().await;
    let store = world.store();
    fill(&world, 1);
    assert!(matches!(snapshot.attempt(&store, 2).await, Err(Error::Full(_))));

    store.delete(&snapshot.backup()).await.unwrap();
    assert_eq!(world.keys(""), [format!("{FOLDER}x/{}", snapshot.id())]);
}

#[tokio::test]
async fn a_sweep_marks_damage_after_it_has_made_room() {
    let (world, [_, second, third]) = three_backups().await;
    let store = world.store();
    store.delete(&second.backup()).await.unwrap();
    let lost = world.keys(&format!("d/{}", third.id())).remove(0);
    world.state().watched.clear();
    world.state().objects.remove(&lost);
    fill(&world, 1);

    assert_eq!(verify(&store, 100).await.unmarked_objects, 1);
    let swept = sweep(&store).await.unwrap();
    assert_eq!((swept.removed_objects, swept.damaged_objects, world.keys("x/d-").len()), (3, 1, 1));
}

#[tokio::test]
async fn nothing_is_swept_while_a_pinned_backup_lacks_its_manifest() {
    let (world, [first, second, third]) = three_backups().await;
    let store = world.store();
    store.pin(&second.backup(), "clone").await.unwrap();
    store.delete(&first.backup()).await.unwrap();
    store.delete(&third.backup()).await.unwrap();
    store.remove(&world.keys("b/")[1]).await.unwrap();

    assert!(
        matches!(sweep(&store).await, Err(Error::Unavailable(text)) if text.contains("-clone"))
    );
}

#[tokio::test]
async fn a_backup_keeps_its_manifest_while_its_space_could_not_be_freed() {
    let (world, [_, second, third]) = three_backups().await;
    let store = world.store();
    let list = world.keys(&format!("s/{}", third.id())).remove(0);
    world.state().classes.insert(list, "GLACIER");
    world.state().quota = Some(0);

    let result = store.delete(&second.backup()).await;
    assert!(matches!(result, Err(Error::Full(text)) if text.contains("archived")));
    assert_eq!(world.keys("b/").len(), 3);
    store.delete(&third.backup()).await.unwrap();
    store.delete(&second.backup()).await.unwrap();
    assert_eq!(world.keys(&format!("d/{}", second.id())), [""; 0]);
}

#[tokio::test]
async fn a_full_place_is_recognised_under_another_name() {
    let ((world, _), other) = (three_backups().await, World::default());
    Volume::new(1 << 30).cut(&[(0, 1)]).save(&other.store()).await;
    for world in [&world, &other] {
        world.state().quota = Some(0);
    }

    assert!(world.store().same_as(&world.store()).await.unwrap());
    assert!(!world.store().same_as(&other.store()).await.unwrap());
}
