//! What a file system tells of a volume that does not serve it.

use crate::memory_volume::MemoryVolume;
use crate::rig::{ORIGIN, PATIENCE, Server};
use spline_fileserver::format;
use spline_types::Fault;
use tokio::time::timeout;

const SIZE: u64 = 1 << 30;

#[tokio::test]
async fn a_full_pool_fails_the_formatting_which_can_be_repeated() {
    let volume = MemoryVolume::new(SIZE);
    volume.pool.lock().leave_room(0);
    let refused = timeout(PATIENCE, format(volume.clone(), ORIGIN)).await.expect("ends");
    assert_eq!(refused, Err(Fault::NoSpace.into()));

    volume.pool.lock().leave_room(SIZE);
    format(volume.clone(), ORIGIN).await.unwrap();
    Server::open(volume, ORIGIN).mount(1).await.create("a").await;
}

#[tokio::test]
async fn a_read_that_hangs_is_an_obstacle_until_it_ends() {
    let volume = MemoryVolume::new(SIZE);
    format(volume.clone(), ORIGIN).await.unwrap();
    volume.do_reads_hang.send_replace(true);

    let server = Server::open(volume, ORIGIN);
    let mut status = server.file_system.status();
    let reported = timeout(PATIENCE, status.wait_for(|it| it.obstacle.is_some())).await;
    assert!(reported.is_ok_and(|it| it.is_ok()));

    server.volume.do_reads_hang.send_replace(false);
    let cleared = timeout(PATIENCE, status.wait_for(|it| it.obstacle.is_none())).await;
    assert!(cleared.is_ok_and(|it| it.is_ok()));
}
