//! `backup_restores`: in random schedules with faults, and with two calls that are stopped at each
//! pair of their requests.

use super::simulated::{LONG, World, sweep};
use super::volume::{Volume, family, range};
use crate::{Cache, Error, Job, Progress, Result, Store};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use std::pin::pin;
use std::time::Duration;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

/// What faults and deletions may cause. Damage is not among it.
fn excuse<T>(result: Result<T>) -> Option<T> {
    if let Err(error) = &result {
        assert!(matches!(error, Error::Unavailable(_) | Error::NotFound(_)), "{error}");
    }
    result.ok()
}

/// Pins a backup and reads it much later. Returns whether it got the pin.
async fn lazy_clone(world: World, store: Store, snapshot: Volume, user: String) -> bool {
    let is_pinned = excuse(store.pin(&snapshot.backup(), &user).await).is_some();
    if is_pinned {
        world.state().pinned.insert(user.clone(), snapshot.id());
        world.state().check();
        sleep(Duration::from_secs(10)).await;
        excuse(snapshot.restore(&store).await);
        world.state().pinned.remove(&user);
    }
    excuse(store.unpin(&snapshot.backup(), &user).await);
    is_pinned
}

/// Returns the names of what has succeeded.
async fn random_schedule(seed: u64) -> Vec<&'static str> {
    let (world, mut dice, mut calls) =
        (World::default(), StdRng::seed_from_u64(seed), JoinSet::new());
    let (mut volume, mut snapshots) = (Volume::new(3 << 30), Vec::new());

    for round in 0..16usize {
        let mut eighth = || dice.random_range(0..3) * 512 + dice.random_range(6..9);
        volume.eighths.remove(&eighth());
        volume.size += 512;
        let snapshot = volume.cut(&[(eighth(), round as u8 * 2), (eighth(), round as u8 * 2 + 1)]);
        world.watch(&snapshot);
        for number in 1..=dice.random_range(1..=3) {
            let (store, snapshot) = (world.faulty(dice.random()), snapshot.clone());
            let [start, life] =
                [1500, 8000].map(|most| Duration::from_millis(dice.random_range(0..most)));
            calls.spawn(async move {
                sleep(start).await;
                let outcome = excuse(timeout(life, snapshot.attempt(&store, number)).await.ok()?)?;
                assert!(!outcome.mismatch);
                outcome.base.map(|_| "incremental")
            });
        }
        snapshots.push(snapshot);
        for step in 0..4 {
            sleep(Duration::from_millis(dice.random_range(0..1500))).await;
            let (world, store) = (world.clone(), world.faulty(dice.random()));
            let (some, kind) = (
                snapshots[round.saturating_sub(dice.random_range(0..4))].clone(),
                dice.random_range(0..9),
            );
            calls.spawn(async move {
                match kind {
                    0..3 => excuse(store.delete(&some.backup()).await).map(|_| "deleted"),
                    3..7 => (excuse(sweep(&store).await)?.removed_objects > 0).then_some("swept"),
                    7 => lazy_clone(world, store, some, format!("clone-{round}-{step}"))
                        .await
                        .then_some("pinned"),
                    _ => excuse(store.verify(&family(), None, 100, &Progress::default()).await)
                        .map(|_| "verified"),
                }
            });
        }
    }

    let done = calls.join_all().await;
    sleep(LONG).await;
    assert_space_comes_back(&world, &snapshots).await;
    done.into_iter().flatten().collect()
}

async fn assert_space_comes_back(world: &World, snapshots: &[Volume]) {
    let store = world.store();
    for listed in store.list_all().await.unwrap().iter().filter(|listed| !listed.deleted) {
        assert_eq!(listed.damaged_objects, 0);
        snapshots[listed.backup.id.get() as usize - 1].restore(&store).await.unwrap();
        store.delete(&listed.backup).await.unwrap();
    }
    // A put that is repeated late brings a clone's pin back. An operator removes it.
    world.state().objects.retain(|key, _| !key.contains("-clone-"));
    // Each sweep ends one link of a chain of dead attempts and their pins.
    for _ in 0..snapshots.len() {
        world.pass_days(31);
        // The refused pin of a dead attempt may hold sweeps up until its backup is given up.
        excuse(sweep(&store).await);
    }
    assert_eq!(world.keys(""), [""; 0]);
}

#[tokio::test(start_paused = true)]
async fn backup_restores() {
    let number = |name| std::env::var(name).ok().map(|text| text.parse::<u64>().expect(name));
    let (first, mut done) =
        (number("SPLINE_SEED").unwrap_or_else(|| rand::random::<u32>().into()), Vec::new());
    for seed in first..first + 10 * number("SPLINE_ROUNDS").unwrap_or(1) {
        println!("SPLINE_SEED={seed}");
        done.extend(random_schedule(seed).await);
    }
    for what in ["incremental", "deleted", "swept", "pinned", "verified"] {
        assert!(done.contains(&what), "never {what}");
    }
}

/// A store with a backup of the first snapshot. The second shares data with it.
async fn two_snapshots() -> (World, Volume, Volume) {
    let (world, mut volume) = (World::default(), Volume::new(1 << 30));
    let (base, next) = (volume.cut(&[(0, 1), (1, 2)]), volume.cut(&[(1, 3)]));
    world.watch(&base);
    world.watch(&next);
    base.save(&world.store()).await;
    (world, base, next)
}

/// For each pair of places: `first` runs to its place, `second` to its own, `first` ends, `second`
/// ends.
async fn interleave(
    start: &World,
    first: impl AsyncFn(&World, &Store),
    second: impl AsyncFn(&World, &Store),
) {
    for first_requests in 0.. {
        for second_requests in 0.. {
            let world = start.copy();
            let ((a, a_gate), (b, b_gate)) =
                (world.stopping(first_requests), world.stopping(second_requests));
            let (mut a, mut b) = (pin!(first(&world, &a)), pin!(second(&world, &b)));
            let has_ended =
                (timeout(LONG, &mut a).await.is_ok(), timeout(LONG, &mut b).await.is_ok());
            a_gate.close();
            b_gate.close();
            if !has_ended.0 {
                a.await;
            }
            match has_ended {
                (_, false) => b.await,
                (false, true) => break,
                (true, true) => return,
            }
        }
    }
}

async fn remove(store: &Store, snapshot: &Volume) {
    store.delete(&snapshot.backup()).await.unwrap();
    sweep(store).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_base_is_deleted_and_swept_at_each_step_of_a_backup() {
    let (world, base, next) = two_snapshots().await;
    interleave(
        &world,
        async |_, store| drop(next.attempt(store, 1).await.unwrap()),
        async |_, store| remove(store, &base).await,
    )
    .await;
}

/// Deletes and sweeps on a store that has no room for the mark.
async fn remove_unmarked(store: &Store, snapshot: &Volume) {
    match store.delete(&snapshot.backup()).await {
        Ok(_) | Err(Error::Full(_)) => drop(excuse(sweep(store).await)),
        Err(error) => panic!("{error}"),
    }
}

#[tokio::test(start_paused = true)]
async fn a_backup_pins_its_base_at_each_step_of_a_deletion_without_a_mark() {
    /// An index of the family, the pin, and the base's manifest.
    const UNTIL_BASE_IS_OPEN: usize = 6 + 2 + 4 + 1;
    let (start, base, next) = two_snapshots().await;
    start.state().no_room_for = Some("/x/");
    for requests in 0.. {
        let world = start.copy();
        let ((a, a_gate), (b, b_gate)) =
            (world.stopping(requests), world.stopping(UNTIL_BASE_IS_OPEN));
        let (mut deletion, mut backup) =
            (pin!(remove_unmarked(&a, &base)), pin!(next.attempt(&b, 1)));
        if timeout(LONG, &mut deletion).await.is_ok() {
            break;
        }
        timeout(LONG, &mut backup).await.unwrap_err();
        let is_pinned = !world.keys("p/").is_empty();

        a_gate.close();
        deletion.await;
        assert_eq!(world.keys("b/").len(), usize::from(is_pinned), "{requests}");
        b_gate.close();
        backup.await.unwrap();
    }
}

mod soak {
    use super::{Store, World, interleave, remove_unmarked, two_snapshots};

    #[tokio::test(start_paused = true)]
    async fn a_base_is_deleted_without_a_mark_at_each_step_of_a_backup() {
        let (world, base, next) = two_snapshots().await;
        world.state().no_room_for = Some("/x/");
        let delete = async |_: &World, store: &Store| remove_unmarked(store, &base).await;
        let back_up = async |_: &World, store: &Store| drop(next.attempt(store, 1).await.unwrap());
        interleave(&world, &back_up, &delete).await;
        interleave(&world, &delete, &back_up).await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_pin_holds_or_is_refused_at_each_step_of_a_sweep() {
    let (world, base, _) = two_snapshots().await;
    let pin = async |world: &World, store: &Store| {
        if excuse(store.pin(&base.backup(), "clone").await).is_some() {
            world.state().pinned.insert("clone".into(), base.id());
            world.state().check();
        }
    };
    interleave(&world, &pin, async |_, store| remove(store, &base).await).await;
    let pin_and_delete = async |world: &World, store: &Store| {
        pin(world, store).await;
        store.delete(&base.backup()).await.unwrap();
    };
    interleave(&world, pin_and_delete, async |_, store| sweep(store).await.map(drop).unwrap())
        .await;
}

#[tokio::test(start_paused = true)]
async fn an_attempt_that_wakes_up_at_any_step_does_no_harm() {
    let (start, base, next) = two_snapshots().await;
    for requests in 0.. {
        let world = start.copy();
        let (store, (slow, gate)) = (world.store(), world.stopping(requests));
        let mut first = pin!(next.attempt(&slow, 1));
        if timeout(LONG, &mut first).await.is_ok() {
            break;
        }
        store.delete(&base.backup()).await.unwrap();
        next.attempt(&store, 2).await.unwrap();
        sweep(&store).await.unwrap();
        assert!(world.keys("p/").is_empty(), "the first attempt's pin is spent");
        gate.close();
        first.await.unwrap();
        assert_eq!(sweep(&store).await.unwrap().damaged_objects, 0);
        assert_eq!(store.list_all().await.unwrap().len(), 1);
        next.restore(&store).await.unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn an_earlier_attempt_with_another_base_may_end_first() {
    let (start, base, next) = two_snapshots().await;
    let progress = Progress::default();
    for is_first_full in [false, true] {
        let jobs = [
            Job { full: is_first_full, ..next.job(1) },
            Job { full: !is_first_full, ..next.job(2) },
        ];
        for requests in 0.. {
            let world = start.copy();
            let (store, (slow, gate)) = (world.store(), world.stopping(requests));
            let mut second = pin!(slow.back_up(&jobs[1], &next, &progress));
            if timeout(LONG, &mut second).await.is_ok() {
                break;
            }
            store.back_up(&jobs[0], &next, &progress).await.unwrap();
            let early = store.reader(&next.backup(), &Cache::new(0)).await.unwrap();
            remove(&store, &base).await;
            gate.close();
            second.await.unwrap();
            sweep(&store).await.unwrap();
            assert_eq!(early.read(range(0, 1)).await.unwrap()[..], [1]);
        }
    }
}
