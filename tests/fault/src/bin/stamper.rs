//! Runs inside a guest: writes numbered blocks to the disks that are its arguments, and checks each
//! against its history before it writes it again. So no lost write is hidden by the next one.
//!
//! It answers the line `progress` with `progressed` once every block was read and written again. At
//! `stop` it prints, for each disk, `written` and OFFSET=VERSION of each block. A defect is a line
//! that starts with `failed`.

use anyhow::{Context, Error};
use rustix::fs::{Mode, OFlags};
use spline_fault::block;
use spline_fault::history::History;
use std::fs::File;
use std::os::unix::fs::FileExt;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::SeqCst};
use std::time::Duration;

/// Threads of each disk. Each has one request at a time.
const LANES: usize = 4;
/// Each lane has one block at the start of so many chunks.
const CHUNKS: usize = 3;
const CHUNK_BYTES: usize = 16 << 20;
/// Longer than the test waits for an answer.
const PATIENCE: Duration = Duration::from_secs(600);

static STOP: AtomicBool = AtomicBool::new(false);

#[repr(align(4096))]
struct Page([u8; block::BYTES]);

/// Returns the last version of each of its blocks.
fn run(disk: &str, lane: usize, writes: &AtomicU64) -> anyhow::Result<String> {
    let file = File::from(rustix::fs::open(disk, OFlags::RDWR | OFlags::DIRECT, Mode::empty())?);
    let offset = |chunk: usize| (chunk * CHUNK_BYTES + lane * block::BYTES) as u64;
    let (mut history, mut versions) = (History::new(CHUNKS), [0; CHUNKS]);
    // Only the disk writes to `read`, so only the disk's dirty log makes QEMU send it again.
    let (mut read, mut written) = (Page([0; block::BYTES]), Page([0; block::BYTES]));
    for chunk in (0..CHUNKS).cycle().take_while(|_| !STOP.load(SeqCst)) {
        let offset = offset(chunk);
        file.read_exact_at(&mut read.0, offset).context("read")?;
        block::read(offset, &read.0)
            .and_then(|version| history.read(chunk, version))
            .map_err(Error::msg)?;
        versions[chunk] = history.begin_write(chunk);
        written.0.copy_from_slice(&block::fill(offset, versions[chunk]));
        file.write_all_at(&written.0, offset).context("write")?;
        history.acknowledged(chunk);
        writes.fetch_add(1, SeqCst);
    }
    Ok((0..CHUNKS).map(|chunk| format!(" {}={}", offset(chunk), versions[chunk])).collect())
}

fn or_exit<T>(outcome: anyhow::Result<T>) -> T {
    outcome.unwrap_or_else(|error| {
        println!("failed: {error:#}");
        std::process::exit(1)
    })
}

fn main() {
    let disks: Vec<(String, [AtomicU64; LANES])> =
        std::env::args().skip(1).map(|disk| (disk, Default::default())).collect();
    std::thread::scope(|scope| {
        let mut threads = Vec::new();
        for (disk, writes) in &disks {
            let work = move |lane| {
                or_exit(
                    run(disk, lane, &writes[lane])
                        .with_context(|| format!("disk={disk} lane={lane}")),
                )
            };
            threads
                .push(std::array::from_fn::<_, LANES, _>(|lane| scope.spawn(move || work(lane))));
        }
        for _ in
            std::io::stdin().lines().map_while(Result::ok).take_while(|line| line == "progress")
        {
            let counts =
                || disks.iter().flat_map(|(_, writes)| writes).map(|writes| writes.load(SeqCst));
            let before: Vec<u64> = counts().collect();
            or_exit(spline_harness::wait_until("writes in all lanes", PATIENCE, || {
                Ok(counts()
                    .zip(&before)
                    .all(|(now, before)| now > before + CHUNKS as u64)
                    .then_some(()))
            }));
            println!("progressed");
        }
        STOP.store(true, SeqCst);
        for lanes in threads {
            println!(
                "written{}",
                lanes.map(|lane| or_exit(lane.join().ok().context("panicked"))).concat()
            );
        }
    });
}
