//! No file that other users may read has a guest's data or the metadata. The units of systemd have
//! a strict umask, but a server or a command that is started by hand has the usual one.

use anyhow::ensure;
use rustix::fs::Mode;
use rustix::process::{Signal, umask};
use spline_harness::nbd::{Connection, Kind};
use spline_harness::{DEV_LIMIT, Dev, Tool, tempdir, wait_until};
use std::collections::BTreeSet;

/// Stands for a secret in the metadata, and for data in a volume.
const SECRET: &str = "only-for-the-owner";
/// Small writes go to the log, and large ones straight to a slab.
const WRITE_BYTES: [usize; 2] = [4 << 10, 1 << 20];

#[test]
fn what_holds_data_or_metadata_is_private() -> anyhow::Result<()> {
    umask(Mode::WGRP | Mode::WOTH);
    let dir = tempdir()?;
    let mut dev = Dev::start(&dir.path().join("dev"))?;
    let files_with_the_secret = |condition: &[&str]| {
        let search = ["-exec", "grep", "-qF", SECRET, "{}", ";", "-print"];
        let find = Tool::new("find").args([".", "-ignore_readdir_race", "-type", "f"]);
        find.args(condition).args(search).within(dir.path()).run()
    };

    let mut disk = Connection::open(&dev.socket()?, "", DEV_LIMIT)?;
    for bytes in WRITE_BYTES {
        let data = Vec::from_iter(SECRET.bytes().cycle().take(bytes));
        disk.succeed(Kind::Write, bytes as u64, bytes as u32, &data)?;
    }
    disk.close()?;
    dev.spline(&["volume", "create", "labelled", "1G", "--label", &format!("note={SECRET}")])?;
    dev.spline(&["mds", "backup", &dir.path().join("backup").to_string_lossy()])?;
    dev.spline(&["volume", "save", "disk0", &dir.path().join("image").to_string_lossy()])?;
    wait_until("the catalogue", DEV_LIMIT, || {
        Ok((!files_with_the_secret(&["-name", "catalogue"])?.is_empty()).then_some(()))
    })?;
    dev.end(Signal::TERM)?;

    let private = files_with_the_secret(&["!", "-perm", "/044"])?;
    let names = BTreeSet::from_iter(private.lines().filter_map(|path| path.rsplit('/').next()));
    ensure!(names.is_superset(&["backup", "image", "meta.redb"].into()), "{private}");
    let readable = files_with_the_secret(&["-perm", "/044"])?;
    ensure!(readable.is_empty(), "other users may read these:\n{readable}");
    Ok(())
}
