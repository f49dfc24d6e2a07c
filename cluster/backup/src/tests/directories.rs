//! Directories on file servers and on disks that take turns.

use super::simulated::{FOLDER, sweep};
use super::stores::open;
use super::volume::{Volume, range};
use crate::{Cache, Error, Progress, Source};
use bytes::Bytes;
use spline_types::{ByteRange, ChunkChanges, Era, Fault, Geometry};
use std::fs;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};

#[tokio::test]
async fn files_of_others_stop_nothing_and_stay() {
    let (dir, mut volume) = (tempfile::tempdir().unwrap(), Volume::new(1 << 30));
    let (store, first, second) = (open(dir.path()), volume.cut(&[(0, 1)]), volume.cut(&[(0, 2)]));
    assert!(store.probe().await.unwrap().is_new);
    first.save(&store).await;
    let folder = dir.path().join(FOLDER);
    let manifest = fs::read_dir(folder.join("b")).unwrap().next().unwrap().unwrap().file_name();
    let manifest = manifest.to_str().unwrap();

    let names = format!(
        "Thumbs.db|desktop.ini|.DS_Store|._{manifest}|.nfs0001|Icon\r|{manifest} \
         (copy)|@eaDir/{manifest}@SynoEAStream|#recycle/{manifest}|lost+found/1|System Volume \
         Information/a"
    );
    let places = ["../..", "..", "", "b", "x", "p", "a", "d", &format!("d/{}", first.id())]
        .map(|place| folder.join(place));
    let foreign: Vec<_> =
        places.iter().flat_map(|place| names.split('|').map(|name| place.join(name))).collect();
    for path in &foreign {
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, "").unwrap();
    }
    symlink("Loop", folder.join("b/Loop")).unwrap();
    symlink(".", folder.join("d/circle")).unwrap();
    // What a killed worker was writing.
    fs::write(folder.join(format!("d/{}/.1.part", first.id())), "").unwrap();

    second.save(&store).await;
    store.delete(&first.backup()).await.unwrap();
    assert_eq!(sweep(&store).await.unwrap().removed_objects, 4);
    assert_eq!(store.list_all().await.unwrap().len(), 1);
    assert!(foreign.iter().all(|path| path.exists()));
    second.restore(&store).await.unwrap();

    // It may be the only manifest that names some data.
    fs::write(folder.join("b/00000000000000AB-1-9.bak"), "").unwrap();
    assert!(matches!(sweep(&store).await, Err(Error::Refused(text)) if text.contains(".bak")));
}

/// Makes `dir/mount` show a disk.
fn mount(dir: &Path, disk: &str) {
    fs::create_dir_all(dir.join(disk).join("spline1")).unwrap();
    symlink(disk, dir.join("next")).unwrap();
    fs::rename(dir.join("next"), dir.join("mount")).unwrap();
}

/// A snapshot that has the disk swapped when it is read.
struct Swapping(Volume, PathBuf);

impl Source for Swapping {
    fn geometry(&self) -> Geometry {
        self.0.geometry()
    }

    async fn changes(&self, since: Option<Era>) -> Result<Vec<ChunkChanges>, Fault> {
        self.0.changes(since).await
    }

    async fn read(&self, range: ByteRange) -> Result<Bytes, Fault> {
        mount(&self.1, "b");
        self.0.read(range).await
    }
}

#[tokio::test]
async fn a_backup_is_not_split_between_two_disks() {
    let (dir, mut volume) = (tempfile::tempdir().unwrap(), Volume::new(1 << 30));
    mount(dir.path(), "a");
    let store = open(&dir.path().join("mount"));
    volume.cut(&[(0, 1)]).save(&store).await;

    let next = volume.cut(&[]);
    let source = Swapping(next.clone(), dir.path().into());
    let failure = store.back_up(&next.job(1), &source, &Progress::default()).await;
    assert!(matches!(failure, Err(Error::Unavailable(text)) if text.contains("swapped")));
    assert_eq!(next.attempt(&store, 2).await.unwrap().base, None);
    next.restore(&store).await.unwrap();
}

#[tokio::test]
async fn a_backup_on_the_other_disk_is_away_and_not_damaged() {
    let (dir, snapshot) = (tempfile::tempdir().unwrap(), Volume::new(1 << 30).cut(&[(0, 1)]));
    mount(dir.path(), "a");
    let store = open(&dir.path().join("mount"));
    snapshot.save(&store).await;
    let reader = store.reader(&snapshot.backup(), &Cache::new(0)).await.unwrap();

    mount(dir.path(), "b");
    for error in [reader.read(range(0, 1)).await.err(), snapshot.restore(&store).await.err()] {
        assert!(
            matches!(&error, Some(Error::Unavailable(text)) if text.contains("not on this disk")),
            "{error:?}"
        );
    }
    mount(dir.path(), "a");
    assert_eq!(reader.read(range(0, 1)).await.unwrap()[..], [1]);
}
