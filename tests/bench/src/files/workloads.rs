//! What one process does with a file system.

use super::Run;
use super::systems::System;
use anyhow::{Context, ensure};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use spline_harness::Tool;
use std::fs::{self, File};
use std::io::Write;
use std::path::{Path, PathBuf};
use std::time::Instant;

const MIB: u64 = 1 << 20;
const SMALL_BYTES_MAX: usize = 16 << 10;
/// Of each directory in the archive.
const DIRECTORY_FILES: u32 = 100;
const RANDOM_SECONDS: u32 = 3;

/// Steps that build on one another, each with a row of the table.
pub(super) struct Workload {
    pub(super) rows: &'static [&'static str],
    pub(super) unit: &'static str,
    pub(super) run: fn(&Job<'_>) -> anyhow::Result<Vec<f64>>,
}

pub(super) static WORKLOADS: [Workload; 6] = [
    Workload {
        rows: &["`tar x`"],
        unit: "files/s",
        run: |job| Ok(vec![unpack_in(&job.dir, job.run)?]),
    },
    Workload { rows: &["small files with an fsync each"], unit: "files/s", run: sync_each },
    Workload {
        rows: &["1 MiB writes", "1 MiB reads"],
        unit: "MiB/s",
        run: |job| stream(job, "--direct=0"),
    },
    Workload {
        rows: &["1 MiB writes, `O_DIRECT`", "1 MiB reads, `O_DIRECT`"],
        unit: "MiB/s",
        run: |job| stream(job, "--direct=1"),
    },
    Workload {
        rows: &["4 KiB random reads", "4 KiB random writes with fsync"],
        unit: "IOPS",
        run: random_blocks,
    },
    Workload { rows: &["create", "`ls -l`", "`rm -rf`"], unit: "files/s", run: create_list_remove },
];

impl Run {
    fn synced_files(&self) -> u32 {
        self.files / 20
    }

    fn empty_files(&self) -> u32 {
        self.files / 2
    }

    pub(super) fn large_mib(&self) -> u64 {
        (self.span / 4).div_ceil(MIB)
    }
}

pub(super) fn method(run: &Run) -> String {
    format!(
        "One process, and three replicas on one disk. Each system is started for its turn. All have their default settings, but the \
         chunkservers of MooseFS sync; its metadata has one copy, which is not synced. `tar x` \
         unpacks {} files of up to {} KiB, and {} such files get an fsync each. Create makes {} \
         empty files in one directory. A large file has {} MiB; random requests go to such a file for {RANDOM_SECONDS} s, one at a \
         time. `ls -l` and reads use a second \
         mount, which has cached nothing. Each change ends with an fsync, which on the peers need \
         not cover earlier files.",
        run.files,
        SMALL_BYTES_MAX >> 10,
        run.synced_files(),
        run.empty_files(),
        run.large_mib()
    )
}

/// One run of a workload, in a new directory.
pub(super) struct Job<'a> {
    system: &'a System,
    run: &'a Run,
    dir: PathBuf,
    /// The same on the second mount.
    second: PathBuf,
}

impl<'a> Job<'a> {
    pub(super) fn new(system: &'a System, run: &'a Run) -> anyhow::Result<Self> {
        let dir = tempfile::tempdir_in(&system.mounts[0])?.keep();
        let second = system.mounts[1].join(dir.strip_prefix(&system.mounts[0])?);
        Ok(Self { system, run, dir, second })
    }
}

/// The files per second of `tar x`.
pub(super) fn unpack_in(dir: &Path, run: &Run) -> anyhow::Result<f64> {
    // In memory, so that the disk has nothing else to write.
    let source = tempfile::tempdir_in("/dev/shm")?;
    let name = |number: u32| format!("tree/{:06}/{number:08}", number / DIRECTORY_FILES);
    for (number, content) in (0..).zip(contents(run.files)) {
        let path = source.path().join(name(number));
        fs::create_dir_all(path.parent().context("no directory")?)?;
        fs::write(path, content)?;
    }
    Tool::new("tar").args(["cf", "archive", "--sort=name", "tree"]).within(source.path()).run()?;

    rate(run.files, || {
        Tool::new("tar").args(["xf"]).args([source.path().join("archive")]).within(dir).run()?;
        sync(&dir.join(name(run.files - 1)))?;
        sync(dir)
    })
}

fn sync_each(job: &Job<'_>) -> anyhow::Result<Vec<f64>> {
    let contents = Vec::from_iter(contents(job.run.synced_files()));
    Ok(vec![rate(job.run.synced_files(), || {
        contents.iter().enumerate().try_for_each(|(number, content)| {
            let mut file = File::create_new(job.dir.join(number.to_string()))?;
            file.write_all(content)?;
            Ok(file.sync_all()?)
        })
    })?])
}

fn create_list_remove(job: &Job<'_>) -> anyhow::Result<Vec<f64>> {
    let files = job.run.empty_files();
    let created = rate(files, || {
        for number in 0..files {
            File::create_new(job.dir.join(format!("file{number}")))?;
        }
        sync(&job.dir)
    })?;

    let listed = rate(files, || {
        let names =
            Tool::new("ls").args(["-l"]).args([&job.second]).run()?.matches(" file").count();
        ensure!(names == files as usize, "names={names} files={files}");
        Ok(())
    })?;

    let removed = rate(files, || {
        Tool::new("rm").args(["-rf"]).args([&job.dir]).run()?;
        sync(&job.system.mounts[0])
    })?;
    Ok(vec![created, listed, removed])
}

/// The MiB/s of fio's requests of 1 MiB. `more` names their target, in words without spaces.
pub(super) fn fio_bandwidth(
    dir: &Path,
    direction: &str,
    more: &str,
    run: &Run,
) -> anyhow::Result<f64> {
    let report = fio(dir, &format!("--bs=1M --rw={direction} --end_fsync=1 {more}"), run)?;
    Ok(report[direction]["bw_bytes"].as_f64().context("no bandwidth")? / MIB as f64)
}

fn fio(dir: &Path, arguments: &str, run: &Run) -> anyhow::Result<serde_json::Value> {
    let mut report = Tool::new("fio")
        .args(["--name=large", "--fallocate=none", "--output-format=json"])
        .args([format!("--size={}M", run.large_mib())])
        .args(arguments.split(' '))
        .within(dir)
        .json()?;
    Ok(report["jobs"][0].take())
}

fn random_blocks(job: &Job<'_>) -> anyhow::Result<Vec<f64>> {
    let iops = |dir: &Path, direction: &str, more: &str| {
        let blocks = format!("--bs=4k --rw=rand{direction} --runtime={RANDOM_SECONDS}");
        let report = fio(dir, &format!("--filename=large {blocks} {more}"), job.run)?;
        report[direction]["iops"].as_f64().context("no IOPS")
    };

    fio_bandwidth(&job.dir, "write", "--filename=large", job.run)?;
    job.system.drop_server_cache()?;
    job.system.wait_until_idle();
    let read = iops(&job.second, "read", "--direct=1")?;
    let written = iops(&job.dir, "write", "--fsync=1")?;

    File::create(job.dir.join("large"))?;
    Ok(vec![read, written])
}

fn stream(job: &Job<'_>, direct: &str) -> anyhow::Result<Vec<f64>> {
    let file = format!("--filename=large {direct}");
    let written = fio_bandwidth(&job.dir, "write", &file, job.run)?;
    job.system.drop_server_cache()?;
    let read = fio_bandwidth(&job.second, "read", &file, job.run)?;

    // A deleted file would keep its space in the trash of MooseFS.
    File::create(job.dir.join("large"))?;
    Ok(vec![written, read])
}

/// The same for each system.
fn contents(files: u32) -> impl Iterator<Item = Vec<u8>> {
    let mut random = StdRng::seed_from_u64(0);
    (0..files).map(move |_| {
        let mut content = vec![0; random.random_range(1..=SMALL_BYTES_MAX)];
        random.fill(&mut content[..]);
        content
    })
}

fn sync(path: &Path) -> anyhow::Result<()> {
    Ok(File::open(path)?.sync_all()?)
}

fn rate(files: u32, work: impl FnOnce() -> anyhow::Result<()>) -> anyhow::Result<f64> {
    let begun = Instant::now();
    work()?;
    Ok(f64::from(files) / begun.elapsed().as_secs_f64())
}
