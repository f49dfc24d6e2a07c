//! Writes of single sectors while all chunkservers are killed again and again: the write buffer is
//! lost each time, and the log must bring back every byte, without taking a sound block for damaged
//! or a rotten one for sound.

use anyhow::ensure;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use spline_fault::block;
use spline_fault::disk::{check_sound_except, damage, find};
use spline_fault::workload::RECOVERY_LIMIT;
use spline_harness::{Cluster, Shape, rounds, wait_until};

const SECTOR: usize = 512;
/// Blocks that are written by sectors. They are few, so that each has several writes in the buffer.
const BLOCKS: u64 = 8;
/// The block that rots on the first chunkserver. Its first sector, which has the flipped bit, is
/// never written again.
const ROTTEN: u64 = 3;
const WRITES_BETWEEN_KILLS: usize = 150;

/// Runs the test on a cluster of this shape.
pub(crate) fn survive_kills(shape: &Shape) -> anyhow::Result<()> {
    let mut random = StdRng::seed_from_u64(rounds::seed()?);
    let mut cluster = Cluster::start_as(shape)?;
    let export = cluster.serve("disk", "1G")?;
    let mut client = export.connect()?;

    // A large write, which goes to its slots at once, and blocks that a checkpoint covers.
    let mut model = vec![7; 256 << 10];
    client.write(0, &model)?;
    let blocks: Vec<u8> = (0..BLOCKS).flat_map(|number| block::fill(number, 1)).collect();
    client.write(0, &blocks)?;
    model[..blocks.len()].copy_from_slice(&blocks);
    wait_until("the block to reach its slot", RECOVERY_LIMIT, || {
        find(&cluster, 0, &block::fill(ROTTEN, 1))
    })?;
    cluster.chunkservers[0].terminate(RECOVERY_LIMIT)?;
    damage(&cluster, 0, ROTTEN)?;
    cluster.chunkservers[0].start()?;

    for _ in 0..rounds::rounds(3) {
        for _ in 0..WRITES_BETWEEN_KILLS {
            let at = random.random_range(0..BLOCKS as usize) * block::BYTES
                + random.random_range(1..8) * SECTOR;
            random.fill(&mut model[at..at + SECTOR]);
            client.write(at as u64, &model[at..at + SECTOR])?;
        }
        cluster.chunkservers.iter_mut().try_for_each(|server| server.kill9())?;
        cluster.chunkservers.iter_mut().try_for_each(|server| server.start())?;
        ensure!(client.read(0, model.len() as u32)? == model, "wrong data");
    }

    check_sound_except(&mut cluster, Some(0))?;
    ensure!(cluster.chunkservers[0].log()?.contains("damaged"), "the rotten block was not noticed");
    Ok(())
}

#[test]
fn sectors_survive_with_io_uring() -> anyhow::Result<()> {
    survive_kills(&Shape::default())
}

#[test]
fn sectors_survive_with_threads_and_on_tmpfs() -> anyhow::Result<()> {
    let memory = tempfile::tempdir_in("/dev/shm")?;
    let chunkserver_config = "io_uring = false\n";
    survive_kills(&Shape {
        chunkserver_config,
        first_data_dir: Some(memory.path().join("data")),
        ..Shape::default()
    })
}
