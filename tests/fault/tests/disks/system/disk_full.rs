//! A chunkserver with a full disk: writes that need more space are refused with a clear error, and
//! all other requests still work. No acknowledged write is lost, and freed space is used without a
//! restart. Needs root to mount a file system.

use anyhow::{Context, bail, ensure};
use spline_fault::history::History;
use spline_fault::workload::RECOVERY_LIMIT;
use spline_fault::{block, eventually, retry};
use spline_harness::nbd::{Connection, Kind, errno};
use spline_harness::small_disk::SmallDisk;
use spline_harness::{Cluster, Export, Shape};

/// Size of the disk: room for the log's segments (five of 32 MiB), the reserve (72 MiB) and about
/// 250 MiB of data.
const DISK_BYTES: u64 = 512 << 20;
/// One block in each of the first chunks of the volume is checked.
const CHUNKS: usize = 64;
/// The rest of the volume is for data that only takes space.
const BALLAST: u64 = CHUNKS as u64 * CHUNK_BYTES;
const CHUNK_BYTES: u64 = 16 << 20;
/// Length of a chunk's file in older versions of the data directory.
const CHUNK_FILE_BYTES: usize = 16_801_792;
/// Chunks that are written before the disk is full.
const FIRST: usize = 6;
/// MiB that are discarded. Until the others hear that this chunkserver is full, they may make it
/// take slots from its reserve. The freed space first restores that (at most 72 MiB) and the spare
/// slots.
const DISCARDED: u64 = 160;
/// Rounds of one MiB in each of the first chunks: more data than the log's segments hold.
const LOG_ROUNDS: usize = 30;
/// Rounds that show that writes still work.
const FEW_ROUNDS: usize = 2;
/// Index of the chunkserver with the small disk.
const SMALL: usize = 0;

/// Writes and reads one block in each chunk, and checks the content.
struct Checker {
    client: Connection,
    history: History,
}

impl Checker {
    /// Writes the block of a chunk. Returns true if it was acknowledged, false if there was no
    /// room.
    fn write(&mut self, chunk: usize) -> anyhow::Result<bool> {
        let data = block::fill(chunk as u64, self.history.begin_write(chunk));
        let offset = chunk as u64 * CHUNK_BYTES;
        let (error, _) = self.client.call(Kind::Write, offset, data.len() as u32, &data)?;
        match error {
            0 => self.history.acknowledged(chunk),
            errno::ENOSPC => self.history.lost(chunk),
            other => {
                bail!("neither written nor refused for want of room: chunk={chunk} errno={other}")
            }
        }
        Ok(error == 0)
    }

    fn verify(&mut self) -> anyhow::Result<()> {
        for chunk in 0..CHUNKS {
            let offset = chunk as u64 * CHUNK_BYTES;
            let data = self.client.read(offset, block::BYTES as u32)?;
            let version = block::read(chunk as u64, &data).map_err(anyhow::Error::msg)?;
            self.history.read(chunk, version).map_err(anyhow::Error::msg)?;
        }
        Ok(())
    }

    /// Writes new data, a MiB after the other, until `is_full`. Returns how many.
    fn add_ballast(&mut self, is_full: impl Fn() -> anyhow::Result<bool>) -> anyhow::Result<u64> {
        let data = vec![7; 1 << 20];
        for written in 0.. {
            if is_full()? {
                return Ok(written);
            }
            let (error, _) =
                self.client.call(Kind::Write, BALLAST + (written << 20), 1 << 20, &data)?;
            ensure!(
                matches!(error, 0 | errno::ENOSPC),
                "neither written nor refused for want of room: errno={error}"
            );
        }
        bail!("the disk is larger than the volume")
    }

    /// Writes a MiB of each of the first chunks, in this many rounds.
    fn overwrite(&mut self, rounds: usize) -> anyhow::Result<()> {
        for (round, chunk) in
            (0..rounds).flat_map(|round| (0..FIRST).map(move |chunk| (round, chunk)))
        {
            let data = vec![(round + chunk) as u8 + 1; 1 << 20];
            let offset = chunk as u64 * CHUNK_BYTES + (1 << 20);
            let wrote = self.client.write(offset, &data);
            wrote.with_context(|| format!("round={round} chunk={chunk}"))?;
            let found = self.client.read(offset, data.len() as u32)?;
            ensure!(found == data, "reads something else: round={round} chunk={chunk}");
        }
        Ok(())
    }
}

/// A cluster whose first chunkserver has a disk that can be filled.
struct Fixture {
    // The order matters: the processes must be dropped first.
    checker: Checker,
    _export: Export,
    cluster: Cluster,
    disk: SmallDisk,
}

impl Fixture {
    /// Writes a block in each of the first chunks, and waits until log and spare files are
    /// prepared.
    fn new() -> anyhow::Result<Self> {
        let disk = SmallDisk::mount(DISK_BYTES)?;
        let first_data_dir = Some(disk.path().join("data"));
        let cluster = Cluster::start_as(&Shape { first_data_dir, ..Shape::default() })?;
        let export = cluster.serve("disk", "2G")?;
        let client = export.connect()?;
        let mut checker = Checker { client, history: History::new(CHUNKS) };
        for chunk in 0..FIRST {
            ensure!(checker.write(chunk)?, "there is room");
        }
        checker.overwrite(1)?;
        Ok(Self { checker, _export: export, cluster, disk })
    }

    /// Fills the disk, and waits until every chunkserver knows that this one has no room for
    /// another chunk.
    fn fill(&mut self) -> anyhow::Result<()> {
        retry("log and pool to be prepared", || {
            let segments = self.cluster.metric(SMALL, "spline_wal_segments_ready")?;
            let files = self.cluster.metric(SMALL, "spline_chunkserver_pool_files")?;
            ensure!(segments >= 2.0 && files >= 2.0, "segments={segments} files={files}");
            Ok(())
        })?;
        self.disk.fill()?;
        // Uses up free slots, which can not be replaced.
        self.add_ballast()?;
        Ok(())
    }

    /// Writes new data until every chunkserver knows that this one is full. Returns how many MiB.
    fn add_ballast(&mut self) -> anyhow::Result<u64> {
        let Self { checker, cluster, .. } = self;
        let written =
            checker.add_ballast(|| Ok(cluster.metric(SMALL, "spline_chunkserver_full")? == 1.0))?;
        self.wait_until_full(true)?;
        self.cluster.wait_for_heartbeats()?;
        Ok(written)
    }

    /// Fills the rest of the disk with spare files of the chunkserver, which must not run. Such
    /// directories exist, because earlier versions made such files and reserved nothing for the
    /// log.
    fn leave_all_to_chunks(&self) -> anyhow::Result<()> {
        self.disk.free()?;
        let (pool, zeros) = (self.disk.path().join("data/pool"), vec![0; CHUNK_FILE_BYTES]);
        for number in 1000.. {
            let file = pool.join(format!("free-{number}"));
            if let Err(error) = std::fs::write(&file, &zeros) {
                ensure!(
                    error.kind() == std::io::ErrorKind::StorageFull,
                    "can not fill a disk: {error}"
                );
                std::fs::remove_file(&file)?;
                break;
            }
        }
        self.disk.fill()
    }

    fn wait_until_full(&self, full: bool) -> anyhow::Result<()> {
        eventually("cluster status to say so", || {
            let said = self.cluster.status()?.server(SMALL).is_some_and(|server| server.full);
            Ok(said == full)
        })
    }

    /// Shows that the replicas on the disk work: while another chunkserver is down, nothing is
    /// acknowledged without them.
    fn check_majority_and_cold_start(&mut self) -> anyhow::Result<()> {
        self.checker.verify()?;
        self.cluster.chunkservers[2].kill9()?;
        for chunk in 0..FIRST {
            ensure!(self.checker.write(chunk)?, "a majority has room");
        }
        self.checker.verify()?;
        self.cluster.restart_all()?;
        self.checker.verify()
    }
}

#[test]
fn new_chunks_are_refused_until_there_is_room_and_the_rest_goes_on() {
    let mut fixture = Fixture::new().expect("fixture");
    let process = fixture.cluster.chunkservers[SMALL].id();
    fixture.fill().expect("fills");
    let refused: Vec<usize> = (FIRST + 1..FIRST + 6)
        .filter(|chunk| !fixture.checker.write(*chunk).expect("a clear answer"))
        .collect();
    assert!(!refused.is_empty(), "nothing was refused on a full disk");
    fixture.checker.overwrite(LOG_ROUNDS).expect("what has its place goes on");
    fixture.checker.verify().expect("nothing acknowledged is lost");

    fixture.disk.free().expect("frees the disk");
    eventually("writes to go on", || fixture.checker.write(refused[0])).expect("goes on by itself");
    fixture.wait_until_full(false).expect("cluster status says so");
    assert_eq!(fixture.cluster.chunkservers[SMALL].id(), process, "without a restart");
    let said = fixture.cluster.chunkservers[SMALL].log().expect("log");
    for line in ["no more chunks can be made", "chunks can be made again"] {
        assert_eq!(said.matches(line).count(), 1, "{line}: {said}");
    }
    assert!(said.contains("free or add disk space"), "{said}");
    fixture.check_majority_and_cold_start().expect("nothing acknowledged is lost");
}

#[test]
fn a_directory_where_chunks_have_taken_all_room_recovers_at_a_start() {
    let mut fixture = Fixture::new().expect("fixture");
    fixture.fill().expect("fills");
    fixture.checker.overwrite(FEW_ROUNDS).expect("what has its place goes on");
    fixture.cluster.chunkservers[SMALL].kill9().expect("kills");
    fixture.leave_all_to_chunks().expect("fills");
    fixture.cluster.restart_all().expect("restarts");
    fixture.checker.verify().expect("nothing acknowledged is lost");
    // While another chunkserver is down, nothing is acknowledged without the full one.
    fixture.cluster.chunkservers[2].kill9().expect("kills");
    fixture.checker.overwrite(LOG_ROUNDS).expect("what has its place goes on after a restart");
}

#[test]
fn a_disk_full_of_chunks_goes_on_and_takes_back_what_is_discarded_and_deleted() {
    let mut fixture = Fixture::new().expect("fixture");
    fixture.cluster.create_volume("other", "1G").expect("volume");
    let mut export = fixture.cluster.export("other", false).expect("export");
    let mut other = export.connect().expect("connects");
    for piece in 0..16 {
        other.write(piece << 20, &vec![9; 1 << 20]).expect("writes");
    }
    let written = fixture.add_ballast().expect("fills the disk");
    assert!(written > DISCARDED, "the disk was full after {written} MiB");
    assert!(!fixture.checker.write(FIRST).expect("a clear answer"), "there is no room");
    fixture.checker.overwrite(FEW_ROUNDS).expect("what has its place goes on");

    let writes_again = |fixture: &mut Fixture, chunk: usize| {
        eventually("space to be used again", || fixture.checker.write(chunk))
    };
    fixture
        .checker
        .client
        .succeed(Kind::Trim, BALLAST, (DISCARDED << 20) as u32, &[])
        .expect("discards on a full disk");
    writes_again(&mut fixture, FIRST).expect("there is room");
    other.close().expect("closes");
    assert!(export.nebd.terminate(RECOVERY_LIMIT).expect("ends").success());
    fixture.cluster.spline(&["volume", "rm", "other", "--yes"]).expect("deletes");
    for chunk in FIRST + 1..FIRST + 4 {
        writes_again(&mut fixture, chunk).expect("there is room");
    }
    fixture.check_majority_and_cold_start().expect("nothing acknowledged is lost");
}
