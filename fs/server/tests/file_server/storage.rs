//! Crashes at every write, and a file system that is full.

use crate::memory_volume::MemoryVolume;
use crate::rig::*;
use rand::rngs::StdRng;
use rand::seq::SliceRandom;
use rand::{RngExt, SeedableRng};
use spline_files::{Change, Errno, Ino, Query, Value, XattrMode};
use std::sync::Arc;

async fn ensure_whole(volume: Arc<MemoryVolume>) {
    let report = spline_fileserver::check(volume, Arc::default()).await.unwrap();
    assert_eq!(report.problems, [""; 0]);
}

/// Each round fills about 0.6 MiB of the journal, so a checkpoint follows six, and 25 wrap it.
async fn crash_at_every_write(rounds: u8) {
    let server = Server::format(1 << 30).await;
    let mut mount = server.mount(1).await;
    let mut synced = Vec::<(Ino, Value)>::new();
    *server.volume.crashes.lock() = Some(Vec::new());

    let mut crashes = Vec::new();
    for round in 0..rounds {
        for _ in 0..10 {
            let (name, value) = ("user.a".into(), vec![round; 60_000].into());
            let ino = mount.create("gone").await;
            mount.change(append(ino, "gone")).await.unwrap();
            let change =
                Change::SetXattr { ino, name, value, mode: XattrMode::Any, clears_setgid: false };
            mount.change(change).await.unwrap();
            mount.change(Change::Unlink(link("gone"))).await.unwrap();
        }
        let (ino, data) = (mount.create(&round.to_string()).await, vec![round; 9000]);
        mount.change(append(ino, data.clone())).await.unwrap();
        mount.query(Query::Sync).await.unwrap();

        let volumes = server.volume.crashes.lock().replace(Vec::new()).unwrap();
        crashes.extend(volumes.into_iter().map(|volume| (volume, synced.len())));
        synced.push((ino, Value::Bytes(data.into())));
    }

    assert!(crashes.len() >= 2 * usize::from(rounds));
    for (volume, count) in crashes {
        ensure_whole(volume.clone()).await;
        let next = Server::open(volume, CLONE);
        let mut mount = next.mount(2).await;
        for (ino, data) in &synced[..count] {
            assert_eq!(mount.query(read(*ino)).await.as_ref(), Ok(data));
        }
    }
}

#[tokio::test]
async fn a_crash_at_any_write_keeps_the_tree_whole_and_what_was_synced() {
    // Changes wait for the first checkpoint from the 13th round on.
    crash_at_every_write(15).await;
}

/// Fills it with random names, and then with data. Deletions in random order change most pages.
async fn fill_and_empty(size: u64) {
    const PIPELINED: usize = 500;
    let server = Server::format(size).await;
    let (mut mount, mut random) = (server.mount(1).await, StdRng::seed_from_u64(size));

    for _ in 0..2 {
        let (ino, mut names) = (mount.create("data").await, Vec::new());
        let mut is_full = false;
        while !is_full {
            let new = [(); PIPELINED].map(|()| format!("{:-<250}", random.random::<u64>()));
            new.iter().for_each(|name| drop(mount.begin(create(name))));
            for name in new {
                match mount.answer().await {
                    Err(Errno::NoSpace) => is_full = true,
                    answer => names.push(answer.map(|_| name).unwrap()),
                }
            }
        }
        assert!(names.len() > PIPELINED, "{}", names.len());
        while mount.change(append(ino, vec![1; 1 << 16])).await != Err(Errno::NoSpace) {}

        names.shuffle(&mut random);
        names.push("data".into());
        for names in names.chunks(PIPELINED) {
            names.iter().for_each(|name| drop(mount.begin(Change::Unlink(link(name)))));
            for _ in names {
                mount.answer().await.unwrap();
            }
        }
        ensure_whole(server.volume.copy()).await;
    }
}

#[tokio::test]
async fn a_file_system_that_is_full_of_names_can_be_emptied_and_filled_again() {
    fill_and_empty(72 << 20).await;
}

#[tokio::test]
async fn a_volume_that_has_lost_its_resize_is_not_served() {
    let resized = |volume: &MemoryVolume, size| {
        let mut copy = volume.copy();
        Arc::get_mut(&mut copy).unwrap().size = size;
        Server::open(copy, CLONE)
    };
    let grown = resized(&Server::format(1 << 30).await.volume, 2 << 30);
    grown.mount(1).await;

    let end = resized(&grown.volume, 1 << 30).file_system.ended().await;
    assert!(format!("{end:?}").contains("volume resize NAME 2147483648"), "{end:?}");
}

mod soak {
    #[tokio::test]
    async fn crashes_in_a_journal_that_has_wrapped() {
        super::crash_at_every_write(60).await;
    }

    #[tokio::test]
    async fn a_large_file_system_that_is_full_of_names() {
        super::fill_and_empty(256 << 20).await;
    }
}
