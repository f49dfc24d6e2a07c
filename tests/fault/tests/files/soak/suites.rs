//! The test suites of other projects, and long work under kills. 25 rounds are the full size: a
//! million operations of fsx, and a thousand kills.

use crate::faults::{self, CYCLE_KILLS};
use crate::fixture::{Fixture, shell};
use crate::loads::{FIO, GIT, LARGE, ONCE, SQLITE, Script};
use anyhow::{Result, ensure};
use rustix::fs::{CWD, RenameFlags, renameat_with};
use spline_harness::{Tool, metrics, rounds, seed};
use std::os::unix::fs::symlink;
use std::thread;
use std::time::Duration;

const ROUND_OPERATIONS: usize = 40_000;
const RUN_OPERATIONS: usize = 10_000;
/// Each of these moves hundreds of times the data.
const ROUND_LARGE_OPERATIONS: usize = 2000;
const ROUND_KILLS: usize = 40;
const SETTINGS: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/files/soak");

const FSX: Script = Script {
    name: "fsx",
    text: concat!(
        "\nfsx -N 300 -S $ROUND -P . $A/file -f '",
        env!("CARGO_MANIFEST_DIR"),
        "/tests/files/soak/fsx.toml'\ncmp $A/file $B/file"
    ),
};

const CARGO: Script = Script {
    name: "cargo",
    text: r#"
        [ $ROUND -gt 1 ] || cargo init --vcs none --name round $A
        echo "fn main() { println!(\"$ROUND\"); }" >$B/src/main.rs
        cargo build --offline --manifest-path $A/Cargo.toml --target-dir $A/target
        prints $ROUND $B/target/debug/round"#,
};

#[test]
fn pjdfstest_passes() -> Result<()> {
    let fixture = Fixture::start()?;
    let (dir, settings) = (fixture.cluster.dir(), include_str!("pjdfstest.toml"));
    // Remounts must not depend on an installed mount helper.
    shell(dir, r#"printf '#!/bin/sh\nexec /bin/mount -i "$@"\n' >mount; chmod +x mount"#)?;
    let run = |settings: &str, pattern: &str| {
        std::fs::write(dir.join("settings"), settings)?;
        let report = Tool::new("env")
            .args([&format!("PATH={}:{}", dir.display(), std::env::var("PATH")?), "pjdfstest"])
            .args(["-c".as_ref(), &*dir.join("settings"), "-s".as_ref(), dir, pattern.as_ref()])
            .within(fixture.a.path())
            .run()?;
        println!("{}", report.lines().last().unwrap_or_default());
        let skipped = report.lines().filter_map(|line| line.strip_suffix(" skipped"));
        anyhow::Ok(Vec::from_iter(skipped.map(|name| name.trim().to_owned())))
    };

    // The tests that remount run apart, because others leave files open.
    let mut skipped = run(settings, "")?;
    skipped.retain(|name| !name.contains("erofs"));
    skipped.extend(run(&settings.replace("remount = false", "remount = true"), "erofs")?);
    // The C library knows no LINK_MAX for FUSE.
    ensure!(skipped == ["link::link_count_max"], "{skipped:?}");
    fixture.finish()
}

#[test]
fn fsx_passes_on_one_mount() -> Result<()> {
    let fixture = Fixture::start()?;
    fixture.directory("fsx")?.shell(&fsx("$A/file")?)?;
    fixture.finish()
}

#[test]
fn fsx_passes_on_alternating_mounts() -> Result<()> {
    let fixture = Fixture::start()?;
    alternate(&fixture, fsx("link/file")?)?;
    fixture.finish()
}

#[test]
fn fsx_passes_with_a_file_for_the_direct_path() -> Result<()> {
    let (fixture, seed) = (Fixture::start()?, seed()?);
    let operations = rounds(1) * ROUND_LARGE_OPERATIONS;
    println!("SPLINE_SEED={seed} operations={operations}");
    let settings = format!("{SETTINGS}/fsx-large.toml");
    alternate(&fixture, format!("fsx -N {operations} -S {seed} -f '{settings}' -P . link/file"))?;

    for counter in ["direct_written_bytes", "direct_read_bytes", "fences"] {
        let count = metrics::sum(fixture.metrics, &format!("spline_fileserver_{counter}_total"))?;
        println!("{counter}={count}");
        ensure!(count > 0.0);
    }
    fixture.finish()
}

/// fsx reopens its file after about 15 operations, by a link that changes between the mounts.
fn alternate(fixture: &Fixture, script: String) -> Result<()> {
    const CHANGE_EVERY: Duration = Duration::from_millis(5);
    let dir = fixture.directory("fsx")?;
    let (link, next) = (dir.local.join("link"), dir.local.join("next"));
    symlink(&dir.a, &link)?;
    symlink(&dir.b, &next)?;

    let fsx = thread::spawn(move || dir.shell(&script));
    while !fsx.is_finished() {
        renameat_with(CWD, &link, CWD, &next, RenameFlags::EXCHANGE)?;
        thread::sleep(CHANGE_EVERY);
    }
    fsx.join().expect("no panic")
}

#[test]
fn no_call_fails_under_many_kills() -> Result<()> {
    faults::run(&[GIT, FIO, LARGE, SQLITE, ONCE, FSX, CARGO], rounds(1) * ROUND_KILLS / CYCLE_KILLS)
}

fn fsx(file: &str) -> Result<String> {
    let (operations, seed) = (rounds(1) * ROUND_OPERATIONS, seed()?);
    println!("SPLINE_SEED={seed} operations={operations}");

    // fsx never unmaps what it has read by mmap, so one process gets ever slower, and then fails.
    let run = |number| {
        format!(
            "fsx -N {RUN_OPERATIONS} -S {} -f '{SETTINGS}/fsx.toml' -P . {file}\n",
            seed.wrapping_add(number)
        )
    };
    Ok((0..(operations / RUN_OPERATIONS) as u64).map(run).collect())
}
