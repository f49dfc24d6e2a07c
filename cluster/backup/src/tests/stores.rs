//! Locations, the test of a store, and real directories. Real servers for S3 are in `tests/fault`.

use super::simulated::{FOLDER, World, sweep};
use super::volume::{Volume, range};
use crate::{Cache, Error, Location, Metrics, Progress, Source, Store};
use bytes::Bytes;
use spline_types::{ByteRange, ChunkChanges, ChunkIndex, Era, Fault, Geometry};
use std::fs;
use std::path::Path;
use std::time::SystemTime;

pub(crate) fn open(path: &Path) -> Store {
    let location = Location::parse(path.to_str().unwrap(), None, None).unwrap();
    Store::open(&location, None, &Metrics::default()).unwrap()
}

/// Less than a chunk, which calls all of the chunk filled.
struct Image(Bytes);

impl Source for Image {
    fn geometry(&self) -> Geometry {
        Volume::new(self.0.len() as u64).geometry()
    }

    async fn changes(&self, _: Option<Era>) -> Result<Vec<ChunkChanges>, Fault> {
        Ok(vec![ChunkChanges { index: ChunkIndex::new(0), changed: 255, filled: 255 }])
    }

    async fn read(&self, range: ByteRange) -> Result<Bytes, Fault> {
        Ok(self.0.slice(range.offset() as usize..range.end() as usize))
    }
}

#[tokio::test]
async fn a_directory_keeps_a_backup_and_gives_its_space_back() {
    let dir = tempfile::tempdir().unwrap();
    let (store, job) = (open(dir.path()), Volume::new(0).job(1));
    store.probe().await.unwrap();
    let mut data = vec![7u8; 5 << 20];
    rand::fill(&mut data[..2 << 20]);
    let outcome =
        store.back_up(&job, &Image(data.clone().into()), &Progress::default()).await.unwrap();
    assert_eq!((outcome.read_bytes, outcome.sent_bytes >> 20), (5 << 20, 2));
    let found = store.find(job.backup.id).await.unwrap();
    let reader = open(dir.path()).reader(&found, &Cache::new(0)).await.unwrap();
    assert!(reader.read(range(3, (5 << 20) - 3)).await.unwrap() == data[3..]);

    let folder = dir.path().join(FOLDER);
    for name in ["b/.1.part", "notes.txt"] {
        fs::File::create(folder.join(name)).unwrap().set_modified(SystemTime::UNIX_EPOCH).unwrap();
    }
    store.delete(&job.backup).await.unwrap();
    assert_eq!(sweep(&store).await.unwrap().removed_bytes, outcome.sent_bytes);
    let mut left: Vec<_> =
        fs::read_dir(folder).unwrap().map(|entry| entry.unwrap().file_name()).collect();
    left.sort();
    assert_eq!(left, ["notes.txt", "x"]);
}

#[tokio::test(start_paused = true)]
async fn a_directory_that_is_not_mounted_is_no_empty_store() {
    let (dir, elsewhere) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    assert!(matches!(open(&dir.path().join("missing")).probe().await, Err(Error::Refused(_))));
    let (store, snapshot) = (open(dir.path()), Volume::new(1 << 30).cut(&[(0, 1)]));
    store.probe().await.unwrap();
    snapshot.save(&store).await;
    let reader = store.reader(&snapshot.backup(), &Cache::new(1 << 20)).await.unwrap();
    fs::rename(dir.path().join("spline1"), elsewhere.path().join("spline1")).unwrap();
    for error in [
        store.list_all().await.err(),
        store.delete(&snapshot.backup()).await.err(),
        reader.read(range(0, 1)).await.err(),
    ] {
        assert!(
            matches!(&error, Some(Error::Unavailable(text)) if text.contains("mount")),
            "{error:?}"
        );
    }
    assert_eq!(fs::read_dir(&dir).unwrap().count(), 0);
    fs::rename(elsewhere.path().join("spline1"), dir.path().join("spline1")).unwrap();
    assert_eq!(reader.read(range(0, 1)).await.unwrap()[..], [1]);
}

#[tokio::test]
async fn a_store_whose_listings_lag_fails_the_test() {
    let world = World::default();
    world.store().probe().await.unwrap();
    world.state().is_lagging = true;
    let result = world.store().probe().await;
    assert!(matches!(result, Err(Error::Refused(text)) if text.contains("does not list")));
    assert!(world.state().objects.is_empty());
}
