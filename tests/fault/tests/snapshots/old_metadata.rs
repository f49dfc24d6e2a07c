//! The metadata comes back from a backup that is older than snapshots and clones, and then from the
//! catalogue.

use anyhow::{Context, ensure};
use spline_fault::retry;
use spline_fault::volume_io::{close, content, start, write};
use spline_fault::workload::RECOVERY_LIMIT;
use spline_harness::nbd::Kind;
use spline_harness::{Cluster, tool, wait_until};
use spline_types::limits::SEGMENT_BYTES;
use std::ffi::OsStr;
use std::fs;

const SIZE: usize = 1 << 20;

/// Goes back to a copy, or takes the catalogues if `source` is that flag.
pub(crate) fn restore(cluster: &mut Cluster, source: impl AsRef<OsStr>) -> anyhow::Result<()> {
    cluster.mds.kill9()?;
    fs::remove_dir_all(cluster.metadata_dir(0))?;
    let go_back = (source.as_ref() != "--from-chunkservers").then_some("--go-back");
    tool::run(cluster.mds.command().arg("restore").args(go_back).arg(source))?;
    cluster.mds.start()?;
    retry("the recovery", || cluster.create_volume("probe", "1M"))
}

fn has_snapshots(cluster: &Cluster, names: &[&str]) -> anyhow::Result<()> {
    let listed = cluster.spline(&["snapshot", "ls", "disk"])?;
    ensure!(
        listed.as_array().context("a list")?.iter().map(|row| &row["name"]).eq(names),
        "{listed}"
    );
    Ok(())
}

/// Checks that the first block has one byte, and all others another.
fn reads(cluster: &Cluster, name: &str, first: u8, rest: u8) -> anyhow::Result<()> {
    ensure!(
        content(cluster, name)? == [vec![first; 4096], vec![rest; SIZE - 4096]].concat(),
        "{name} differs"
    );
    Ok(())
}

#[test]
fn snapshots_and_clones_outlive_the_metadata() -> anyhow::Result<()> {
    let mut cluster = start()?;
    let (backup, data_dir) = (cluster.dir().join("backup"), cluster.data_dir(0));
    cluster.create_volume("disk", "1M")?;
    for (byte, name) in [(1, "disk@dead"), (2, "disk@old"), (3, "disk@new")] {
        cluster.spline(&["mds", "backup", &backup.to_string_lossy()])?;
        write(&cluster, "disk", 0, &vec![byte; SIZE])?;
        cluster.spline(&["snapshot", "create", name])?;
    }
    cluster.spline(&["snapshot", "rm", "disk@dead"])?;
    // Only snapshots have the chunk from now on.
    let disk = cluster.export("disk", false)?;
    disk.connect()?.succeed(Kind::Trim, 0, SIZE as u32, &[])?;
    close(&cluster, disk)?;
    cluster.spline(&["clone", "disk@new", "open"])?;
    let open = cluster.export("open", false)?;
    open.connect()?.write(0, &[4; 4096])?;
    let closed = cluster.spline(&["clone", "disk@old", "closed"])?["volume"]["id"].clone();
    write(&cluster, "closed", 0, &[5; 4096])?;
    // Its parent has no segment where it is written, and nobody reads or writes that parent after
    // the cut.
    cluster.create_volume("base", "1M")?;
    write(&cluster, "base", 0, &vec![7; SIZE])?;
    cluster.spline(&["snapshot", "create", "base@gold"])?;
    let beside =
        cluster.spline(&["clone", "base@gold", "beside", "--size", "2G"])?["volume"]["id"].clone();
    write(&cluster, "beside", 1 << 30, &[8; 4096])?;
    cluster.spline(&["clone", "disk@new", "untouched"])?;
    wait_until("the deletion and the catalogue", RECOVERY_LIMIT, || {
        let is_freed = cluster.spline(&["volume", "info", "disk"])?["bytes_stored"] == 2 * SIZE;
        Ok(String::from_utf8_lossy(&fs::read(data_dir.join("catalogue"))?)
            .find("untouched")
            .filter(|_| is_freed))
    })?;

    restore(&mut cluster, &backup)?;
    has_snapshots(&cluster, &["old", "found-3"])?;
    reads(&cluster, "disk@found-3", 3, 3)?;
    cluster.spline(&["snapshot", "create", "open@after"])?;
    open.connect()?.write(0, &[6; 4096])?;
    reads(&cluster, "open@after", 4, 3)?;
    for id in [&closed, &beside] {
        cluster.spline(&["volume", "set", &format!("found-{id}"), "encrypted=false"])?;
    }
    let lost = cluster.export(&format!("found-{closed}"), true)?;
    ensure!(lost.connect()?.read(0, 4096)? == [5; 4096]);
    for offset in [4096, 16 << 20] {
        let mut guest = lost.connect()?;
        ensure!(guest.read(offset, 4096).is_err(), "offset={offset}");
        guest.read(0, 4096)?;
    }
    close(&cluster, lost)?;
    let lost = cluster.export(&format!("found-{beside}"), true)?;
    ensure!(lost.connect()?.read(0, 4096).is_err(), "zeros in place of the parent");
    close(&cluster, lost)?;

    let catalogue = wait_until("the catalogue of before to be set aside", RECOVERY_LIMIT, || {
        let is_aside = |name: &str| {
            name.strip_prefix("catalogue.").is_some_and(|number| number.parse::<u64>().is_ok())
        };
        Ok(fs::read_dir(&data_dir)?
            .flatten()
            .find(|file| is_aside(&file.file_name().to_string_lossy())))
    })?;
    restore(&mut cluster, catalogue.path())?;
    has_snapshots(&cluster, &["old", "new"])?;
    close(&cluster, open)?;
    for (name, first, rest) in [("open", 6, 3), ("closed", 5, 2), ("untouched", 3, 3)] {
        reads(&cluster, name, first, rest)?;
    }
    let beside = cluster.export("beside", true)?;
    for (offset, byte) in [(0, 7), (1 << 30, 8)] {
        ensure!(beside.connect()?.read(offset, 4096)? == [byte; 4096], "offset={offset}");
    }
    cluster.spline(&["snapshot", "rollback", "disk@old", "--force"])?;
    reads(&cluster, "disk", 2, 2)
}

/// For each change, the metadata server has a unit test of this.
mod soak {
    use super::*;

    #[test]
    fn a_catalogue_brings_back_a_deleted_parent_that_was_open_in_an_earlier_restore()
    -> anyhow::Result<()> {
        // Several, because a segment that is not found may get its old copysets by chance.
        const SEGMENTS: u64 = 6;
        let offsets = || (0..SEGMENTS).map(|segment| segment * SEGMENT_BYTES);
        let mut cluster = start()?;
        let (copy, catalogue) = (cluster.dir().join("copy"), cluster.data_dir(0).join("catalogue"));

        let parent = cluster.serve("parent", &(SEGMENTS * SEGMENT_BYTES).to_string())?;
        offsets().try_for_each(|offset| parent.connect()?.write(offset, &[7; 4096]))?;
        cluster.spline(&["mds", "backup", &copy.to_string_lossy()])?;
        restore(&mut cluster, &copy)?;

        cluster.spline(&["snapshot", "create", "parent@gold"])?;
        cluster.spline(&["clone", "parent@gold", "clone"])?;
        close(&cluster, parent)?;
        cluster.spline(&["volume", "rm", "parent", "--snapshots", "keep", "--yes"])?;
        cluster.spline(&["volume", "rename", "probe", "newest"])?;
        wait_until("the catalogue", RECOVERY_LIMIT, || {
            Ok(String::from_utf8_lossy(&fs::read(&catalogue)?).find("newest"))
        })?;

        restore(&mut cluster, "--from-chunkservers")?;
        for name in ["clone", "parent@gold"] {
            let export = cluster.export(name, true)?;
            for offset in offsets() {
                ensure!(
                    export.connect()?.read(offset, 4096)? == [7; 4096],
                    "{name} offset={offset}"
                );
            }
        }
        Ok(())
    }
}
