//! Stores that refuse writes, and stores that are only to be read.

use super::damage::{rot, verify};
use super::simulated::World;
use super::volume::Volume;
use crate::Error;

#[tokio::test]
async fn backups_are_listed_verified_and_read_without_a_write() {
    for is_refusing in [true, false] {
        let (world, mut volume) = (World::default(), Volume::new(1 << 30));
        let (first, second) = (volume.cut(&[(0, 1)]), volume.cut(&[(0, 2)]));
        first.save(&world.store()).await;
        second.save(&world.store()).await;
        rot(&world, &world.keys("d/")[0]);
        world.state().is_read_only = is_refusing;
        let store = if is_refusing { world.store() } else { world.store().read_only() };
        let before = world.state().objects.clone();

        assert!(store.probe().await.unwrap().read_only.is_some());
        assert!(matches!(store.pin(&second.backup(), "clone").await, Err(Error::ReadOnly(_))));
        assert_eq!(store.info(&second.backup()).await.unwrap().segments.len(), 1);
        second.restore(&store).await.unwrap();
        store.unpin(&second.backup(), "clone").await.unwrap();

        assert!(matches!(first.restore(&store).await, Err(Error::Damaged(_))));
        let verified = verify(&store, 100).await;
        assert_eq!(
            (verified.damaged_objects, verified.unmarked_objects, verified.hurt),
            (1, 1, vec![first.id()])
        );
        assert!(matches!(store.delete(&first.backup()).await, Err(Error::ReadOnly(_))));
        assert_eq!(world.state().objects, before);
    }
}

#[tokio::test]
async fn an_empty_store_must_take_writes_and_a_pin_is_not_called_removed() {
    let (world, snapshot) = (World::default(), Volume::new(1 << 30).cut(&[(0, 1)]));
    let (store, read_only) = (world.store(), world.store().read_only());
    assert!(matches!(read_only.probe().await, Err(Error::ReadOnly(_))));

    snapshot.save(&store).await;
    store.pin(&snapshot.backup(), "clone").await.unwrap();
    assert!(matches!(read_only.unpin(&snapshot.backup(), "clone").await, Err(Error::ReadOnly(_))));
}

#[tokio::test]
async fn a_place_is_recognised_under_another_name_but_a_copy_is_another_place() {
    let world = World::default();
    Volume::new(1 << 30).cut(&[(0, 1)]).save(&world.store()).await;
    let before = world.state().objects.clone();

    for store in [world.store(), world.store().read_only()] {
        assert!(store.same_as(&world.store()).await.unwrap());
        assert!(!store.same_as(&world.copy().store()).await.unwrap());
    }
    assert_eq!(world.state().objects, before);
}
