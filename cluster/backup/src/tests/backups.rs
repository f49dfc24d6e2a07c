//! What backups read and send, what is listed and swept, and what readers fetch.

use super::simulated::{FOLDER, LONG, World, sweep};
use super::volume::{EIGHTH, Volume, content, family, range};
use crate::{Cache, Error, Job, Progress};
use futures_util::future::try_join_all;
use spline_types::limits::VOLUME_BACKUPS_MAX;
use std::pin::pin;
use std::time::Duration;
use tokio::time::timeout;

#[tokio::test]
async fn a_backup_of_a_terabyte_costs_its_lists_and_what_has_changed() {
    let (world, mut volume) = (World::default(), Volume::new(1 << 40));
    let base = volume.cut(&(0..1024).map(|segment| (segment * 512, 9)).collect::<Vec<_>>());
    base.attempt(&world.store(), 1).await.unwrap();
    world.state().requests = 0;
    let next = volume.cut(&[(1, 5), (512, 6)]);
    let outcome = next.attempt(&world.store(), 1).await.unwrap();
    assert_eq!(
        (outcome.base, outcome.read_bytes, outcome.info.label.own_bytes),
        (Some(base.id()), (2 + 4) * EIGHTH, 6 + 7)
    );
    // Each list is read.
    assert!(world.state().requests < 1024 + 45 && outcome.sent_bytes < 100_000);
    next.restore(&world.store()).await.unwrap();
}

#[tokio::test]
async fn what_was_discarded_or_zeroed_is_not_inherited() {
    let (store, mut volume) = (World::default().store(), Volume::new(3 << 30));
    volume.cut(&[(0, 1), (8, 2), (512, 3), (1024, 4)]).save(&store).await;
    volume.eighths.retain(|eighth, _| ![8, 512].contains(eighth));
    let info = volume.cut(&[(1024, 0)]).save(&store).await.info;
    assert_eq!((info.segments.len(), info.stored_bytes, info.label.own_bytes), (1, 2, 0));
    volume.eighths.clear();
    assert_eq!(volume.cut(&[]).save(&store).await.info.segments, []);
}

#[tokio::test]
async fn a_base_is_neither_newer_nor_larger() {
    let (store, mut volume) = (World::default().store(), Volume::new(EIGHTH + 512));
    let first = volume.cut(&[(1, 1)]);
    volume.size = 1 << 30;
    let (second, third) = (volume.cut(&[(2, 2)]), volume.cut(&[(1, 3)]));
    assert_eq!(third.save(&store).await.base, None);
    assert_eq!(first.save(&store).await.base, None);
    assert_eq!(second.save(&store).await.base, Some(first.id()));
    volume.size = 3 * EIGHTH;
    assert_eq!(volume.cut(&[]).save(&store).await.base, Some(first.id()));
    let job = Job { full: true, ..volume.job(1) };
    let full = store.back_up(&job, &volume, &Progress::default()).await.unwrap();
    assert_eq!((full.base, full.info.label.own_bytes), (None, full.info.stored_bytes));
}

#[tokio::test]
async fn the_last_eighth_of_a_smaller_base_is_read_again() {
    let (store, mut volume) = (World::default().store(), Volume::new(300 * EIGHTH + 100));
    // Restored metadata has taken the size back, and the data beyond it stays.
    let writes: Vec<_> = (0..300).map(|eighth| (eighth, 1)).chain([(300, 200)]).collect();
    volume.cut(&writes).attempt(&store, 1).await.unwrap();
    volume.size = 301 * EIGHTH;

    let grown = volume.cut(&[]);
    assert_eq!(grown.save(&store).await.info.label.own_bytes, 201);
    assert_eq!(volume.cut(&[]).save(&store).await.info.label.own_bytes, 0);
}

#[tokio::test]
async fn a_change_that_was_not_reported_makes_a_full_backup() {
    let (store, mut volume) = (World::default().store(), Volume::new(1 << 30));
    volume.cut(&[(0, 1), (1, 0)]).save(&store).await;
    volume.eighths.values_mut().for_each(|(stamp, _)| *stamp += 1);
    let outcome = volume.cut(&[]).save(&store).await;
    assert_eq!((outcome.mismatch, outcome.base), (true, None));
}

/// An attempt that dies when it has written two of three lists.
pub(super) async fn half_done() -> (World, Volume) {
    let snapshot = Volume::new(3 << 30).cut(&[(0, 1), (512, 2), (1024, 3)]);
    let world = World::default();
    timeout(LONG, snapshot.attempt(&world.stopping(15).0, 1)).await.unwrap_err();
    assert_eq!(world.keys("s/").len(), 2);
    (world, snapshot)
}

#[tokio::test(start_paused = true)]
async fn the_next_attempt_goes_on_with_the_finished_lists() {
    let (world, snapshot) = half_done().await;
    let store = world.store();
    assert_eq!(store.list_all().await.unwrap(), []);
    assert_eq!(snapshot.attempt(&store, 2).await.unwrap().read_bytes, EIGHTH);
    assert_eq!(snapshot.attempt(&store, 3).await.unwrap().read_bytes, 0);
    snapshot.restore(&store).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn half_a_backup_is_given_up_after_30_days_without_a_task() {
    let (world, snapshot) = half_done().await;
    let store = world.store();
    world.pass_days(29);
    sweep(&store).await.unwrap();
    world.pass_days(2);
    store.sweep(&family(), &[snapshot.id()], &Progress::default()).await.unwrap();
    assert!(world.keys("x/").is_empty());
    for _ in 0..3 {
        sweep(&store).await.unwrap();
    }
    assert_eq!(world.keys(""), [format!("{FOLDER}x/{}", snapshot.id())]);
    assert!(matches!(snapshot.attempt(&store, 2).await, Err(Error::NotFound(_))));
}

#[tokio::test(start_paused = true)]
async fn a_late_clock_of_the_store_makes_nothing_old() {
    let (world, snapshot) = half_done().await;
    world.pass_days(9000);
    world.state().clock_lag = Duration::from_secs(9000 * 86_400);

    sweep(&world.store()).await.unwrap();
    snapshot.attempt(&world.store(), 2).await.unwrap();
}

#[tokio::test]
async fn backups_of_all_clusters_are_listed_with_their_pins() {
    let (store, mut volume) = (World::default().store(), Volume::new(1 << 30));
    let own = volume.cut(&[(0, 1)]);
    own.save(&store).await;
    let mut foreign = volume.job(1);
    foreign.backup.family.cluster = "c2".into();
    store.back_up(&foreign, &volume, &Progress::default()).await.unwrap();
    assert_eq!(store.find(volume.id()).await.unwrap(), foreign.backup);
    store.pin(&own.backup(), "vm2").await.unwrap();
    store.delete(&own.backup()).await.unwrap();
    assert!(matches!(store.pin(&own.backup(), "vm3").await, Err(Error::NotFound(_))));
    assert!(matches!(store.unpin(&own.backup(), "../b").await, Err(Error::Invalid(_))));
    let all = store.list_all().await.unwrap();
    let listed: Vec<_> = all.into_iter().map(|one| (one.backup, one.deleted, one.pins)).collect();
    assert_eq!(listed, [(own.backup(), true, vec!["vm2".into()]), (foreign.backup, false, vec![])]);
    store.unpin(&own.backup(), "vm2").await.unwrap();
    assert_eq!(sweep(&store).await.unwrap().removed_objects, 3);
    assert!(matches!(store.find(own.id()).await, Err(Error::NotFound(_))));
}

#[tokio::test]
async fn the_backups_of_a_volume_are_limited() {
    let store = World::default().store();
    for id in 2..2 + VOLUME_BACKUPS_MAX {
        store.put(&format!("{FOLDER}b/{id:016x}-1-{id}"), &"manifest".into()).await.unwrap();
    }
    let refusal = Volume::new(1 << 30).attempt(&store, 1).await.unwrap_err();
    assert!(refusal.to_string().ends_with("limit=500"));
}

#[tokio::test(start_paused = true)]
async fn readers_share_a_fetch_and_forget_the_oldest() {
    let world = World::default();
    let snapshot = Volume::new(1 << 30)
        .cut(&(0..100).map(|eighth| (eighth / 4 * 8 + eighth % 4, 255)).collect::<Vec<_>>());
    snapshot.save(&world.store()).await;
    let (store, gate) = world.stopping(3);
    let reader = store.reader(&snapshot.backup(), &Cache::new(1 << 20)).await.unwrap();
    world.state().requests = 0;
    timeout(LONG, reader.read(range(0, 1))).await.expect_err("dropped while it fetches");
    let mut reads = pin!(try_join_all((0..20).map(|offset| reader.read(range(offset, 1)))));
    timeout(LONG, &mut reads).await.unwrap_err();
    gate.close();
    assert_eq!(reads.await.unwrap().concat(), content(255, 20));
    assert_eq!(world.state().requests, 2, "a list and an eighth");
    let extents =
        reader.extents(range(1, 8 * EIGHTH)).into_iter().map(|extent| (extent.length, extent.hole));
    assert_eq!(
        extents.collect::<Vec<_>>(),
        [(4 * EIGHTH - 1, false), (4 * EIGHTH, true), (1, false)]
    );
    assert_eq!(reader.read(range(EIGHTH - 2, 4)).await.unwrap()[..], [0, 0, 255, 254]);
    assert_eq!(reader.read(range(u64::MAX - 2, 2)).await.unwrap()[..], [0, 0]);

    // Room for two eighths, and for no list.
    let reader = store.reader(&snapshot.backup(), &Cache::new(2300)).await.unwrap();
    for (eighth, is_fetched) in [(0, true), (1, true), (0, false), (2, true), (0, false), (1, true)]
    {
        world.state().requests = 0;
        reader.read(range(eighth * EIGHTH, 1)).await.unwrap();
        assert_eq!(world.state().requests, 1 + usize::from(is_fetched), "{eighth}");
    }
}
