//! Backups that hold the objects of a tier, and older ones that depend on them.

use super::simulated::{FOLDER, World, sweep};
use super::volume::{EIGHTH, Volume, family};
use crate::{
    Cache, ColdData, ColdFindings, ColdLabel, ColdObject, Error, Job, NeededObject, ObjectFolder,
    Outcome, Progress, Result, Source, Store, TierFolder, TierLabel, TierObject, TierOwner,
    TierSecret, Urgency,
};
use bytes::Bytes;
use futures_util::FutureExt;
use spline_types::{ByteRange, ChunkChanges, Era, Fault, Geometry};

const TIER: &str = "c1/tier-1";
/// So many objects fill a segment.
const SEGMENT_OBJECTS: u64 = 64;

struct Tier {
    world: World,
    secret: Option<TierSecret>,
}

struct Tiered {
    volume: Volume,
    cold_data: ColdData,
}

fn name(id: u64) -> TierObject {
    TierObject { id, owner: TierOwner(1), era: 1, version: 1 }
}

fn key(id: u64) -> String {
    format!("spline1/{TIER}/{}", name(id))
}

/// That of object 0 takes two eighths.
fn data(id: u64) -> Bytes {
    let length = if id == 0 { EIGHTH + 100_000 } else { 10 + id };
    vec![id as u8 + 1; length as usize].into()
}

impl Tier {
    async fn with(ids: impl Iterator<Item = u64>, secret: Option<TierSecret>) -> Self {
        let tier = Self { world: World::default(), secret };
        let folder = TierFolder::new(tier.world.store(), TIER, tier.secret.clone()).unwrap();
        for id in ids {
            folder.put(name(id), vec![data(id)]).await.unwrap();
        }
        tier
    }

    fn folder(&self) -> ObjectFolder {
        ObjectFolder::new(self.world.store(), TIER, self.secret.is_some()).unwrap()
    }

    fn snapshot(&self, volume: Volume, ids: &[u64]) -> Tiered {
        let needed = |id: &u64| NeededObject {
            object: ColdObject::new(name(*id), data(*id).len() as u64).unwrap(),
            is_dispensable: false,
        };
        let label = ColdLabel { folder: TIER.into(), needed_bytes: 1 };
        let objects = ids.iter().map(needed).collect();
        Tiered { volume, cold_data: ColdData { label, objects, folder: Ok(self.folder()) } }
    }

    fn lose(&self, id: u64) {
        self.world.state().objects.remove(&key(id)).unwrap();
    }

    fn flip_a_bit(&self, id: u64) {
        let mut state = self.world.state();
        let (bytes, _) = state.objects.get_mut(&key(id)).unwrap();
        let mut flipped = bytes.to_vec();
        *flipped.last_mut().unwrap() ^= 1;
        *bytes = flipped.into();
    }

    async fn assert_has(&self, store: Store, ids: impl Iterator<Item = u64>) {
        let folder = TierFolder::new(store, "c2/tier-2", self.secret.clone()).unwrap();
        for id in ids {
            let read = folder.read(name(id), 0..data(id).len() as u64, Urgency::Awaited).await;
            assert!(read.unwrap() == data(id), "{id}");
        }
    }
}

impl Tiered {
    async fn attempt(&self, store: &Store, job: &Job) -> Result<Outcome> {
        let progress = Progress::default();
        let outcome = store.back_up(job, self, &progress).await?;
        assert_eq!(progress.done(), progress.total());
        Ok(outcome)
    }

    async fn save(&self, store: &Store) -> Result<Outcome> {
        self.attempt(store, &self.volume.job(1)).await
    }

    /// Its objects, as a restored file system sees them.
    async fn restored(&self, store: &Store) -> Store {
        self.volume.restore(store).await.unwrap();
        let reader = store.reader(&self.volume.backup(), &Cache::new(1 << 24)).await.unwrap();
        Store::of_backup(move |range| {
            let reader = reader.clone();
            async move { reader.read(range).await.map_err(|_| Fault::Corrupt) }.boxed()
        })
    }
}

impl Source for Tiered {
    fn geometry(&self) -> Geometry {
        self.volume.geometry()
    }

    async fn changes(&self, since: Option<Era>) -> Result<Vec<ChunkChanges>, Fault> {
        self.volume.changes(since).await
    }

    async fn read(&self, range: ByteRange) -> Result<Bytes, Fault> {
        self.volume.read(range).await
    }

    fn cold_data(&self) -> Option<&ColdData> {
        Some(&self.cold_data)
    }
}

#[tokio::test]
async fn objects_are_copied_once_outlive_their_tier_and_go_with_the_last_backup() {
    for secret in [None, Some(TierSecret([7; 32]))] {
        let (tier, world) = (Tier::with(0..4, secret).await, World::default());
        let (store, mut volume) = (world.store(), Volume::new(1 << 30));
        let first = tier.snapshot(volume.cut(&[(0, 1)]), &[0, 1, 2]);
        assert_eq!(first.save(&store).await.unwrap().info.segments.len(), 1);

        // Object 3 takes the chunk of object 1.
        (0..3).for_each(|id| tier.lose(id));
        let second = tier.snapshot(volume.cut(&[]), &[0, 2, 3]);
        assert_eq!(second.save(&store).await.unwrap().base, Some(first.volume.id()));
        tier.lose(3);
        tier.assert_has(first.restored(&store).await, 0..3).await;

        store.delete(&first.volume.backup()).await.unwrap();
        sweep(&store).await.unwrap();
        let backup = ObjectFolder::new(second.restored(&store).await, TIER, false).unwrap();
        let own_store = World::default().store();
        let own = ObjectFolder::new(own_store.clone(), "c2/tier-2", false).unwrap();
        let objects = backup.list().await.unwrap().unwrap();
        assert_eq!(objects.len(), 3);
        for object in objects {
            assert_eq!(backup.copy_to(&own, object).await, Ok(object.stored_bytes()));
            assert_eq!(backup.copy_to(&own, object).await, Ok(0));
        }

        store.delete(&second.volume.backup()).await.unwrap();
        sweep(&store).await.unwrap();
        assert!(world.state().objects.keys().all(|key| key.starts_with(&format!("{FOLDER}x/"))));
        tier.assert_has(own_store, [0, 2, 3].into_iter()).await;
    }
}

#[tokio::test]
async fn a_lost_object_fails_the_backup_unless_the_volume_has_its_data() {
    let (tier, store) = (Tier::with(1..4, None).await, World::default().store());
    let mut volume = Volume::new(1 << 30);
    tier.lose(1);
    tier.flip_a_bit(2);
    for id in [1, 2] {
        let error = tier.snapshot(volume.cut(&[]), &[id, 3]).save(&store).await.unwrap_err();
        let text = error.to_string();
        assert!(text.contains("fs check vm1 --data") && text.contains(&key(id)), "{text}");
        assert!(!error.is_transient());
    }
    assert!(store.list(&family()).await.unwrap().is_empty());

    let mut cached = tier.snapshot(volume.cut(&[]), &[1, 3]);
    cached.cold_data.objects.iter_mut().for_each(|object| object.is_dispensable = true);
    cached.save(&store).await.unwrap();
    tier.assert_has(cached.restored(&store).await, 3..4).await;
}

#[tokio::test]
async fn an_attempt_goes_on_from_the_one_before_only_if_their_tables_are_equal() {
    let ids = Vec::from_iter(1..=SEGMENT_OBJECTS);
    for is_full in [false, true] {
        let (tier, world) = (Tier::with(1..=SEGMENT_OBJECTS, None).await, World::default());
        let (store, mut volume) = (world.store(), Volume::new(1 << 30));
        let last = [SEGMENT_OBJECTS];
        tier.snapshot(volume.cut(&[]), &last).save(&store).await.unwrap();

        let snapshot = tier.snapshot(volume.cut(&[]), &ids);
        world.state().no_room_for = Some("/b/");
        assert!(matches!(snapshot.save(&store).await, Err(Error::Full(_))));
        world.state().no_room_for = None;

        // Without its base, each object gets another chunk.
        if !is_full {
            ids.iter().for_each(|id| tier.lose(*id));
        }
        snapshot.attempt(&store, &Job { full: is_full, ..snapshot.volume.job(2) }).await.unwrap();
        tier.assert_has(snapshot.restored(&store).await, 1..=SEGMENT_OBJECTS).await;
    }
}

#[tokio::test]
async fn a_verification_finds_a_damaged_copy_and_the_next_backup_replaces_it() {
    let (tier, world) = (Tier::with(1..3, None).await, World::default());
    let (store, mut volume) = (world.store(), Volume::new(1 << 30));
    let first = tier.snapshot(volume.cut(&[]), &[1, 2]);
    first.save(&store).await.unwrap();
    world.state().objects.retain(|key, _| !key.ends_with("-65537-8"));

    let found = store.verify(&family(), None, 100, &Progress::default()).await.unwrap();
    assert_eq!((found.damaged_objects, found.hurt), (1, vec![first.volume.id()]));
    assert!(found.dependent.is_empty());

    let second = tier.snapshot(volume.cut(&[]), &[1, 2]);
    second.save(&store).await.unwrap();
    tier.assert_has(second.restored(&store).await, 1..3).await;
}

#[tokio::test]
async fn the_objects_of_a_backup_without_cold_data_are_verified_in_their_tier() {
    let (tier, store) = (Tier::with(0..3, None).await, World::default().store());
    let (volume, progress) = (Volume::new(1 << 30).cut(&[(0, 1)]), Progress::default());
    let mut job = volume.job(1);
    let (name_of_store, folder) = ("s".into(), TIER.into());
    job.label.tier =
        Some(TierLabel { store: name_of_store, folder, after_seconds: 0, keep_seconds: 1 });
    store.back_up(&job, &volume, &progress).await.unwrap();
    let found = store.verify(&family(), None, 100, &progress).await.unwrap();
    assert_eq!(Vec::from_iter(found.dependent.iter().map(|it| it.id)), [volume.id()]);

    tier.flip_a_bit(0);
    tier.lose(1);
    let needed = tier.snapshot(volume, &[0, 1, 2]).cold_data.objects;
    let mut findings = ColdFindings::default();
    for _ in 0..2 {
        tier.folder().verify(&needed, 100, &mut findings, &progress).await.unwrap();
    }
    assert_eq!(findings.objects, 3);
    assert_eq!(Vec::from_iter(findings.damaged), [name(0), name(1)]);
}
