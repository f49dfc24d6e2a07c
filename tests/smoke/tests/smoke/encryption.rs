//! Snapshots, clones, backups and images of an encrypted volume have its key and its content.

use anyhow::{Result, ensure};
use spline_fault::backup_fixture::{BackupFixture, MIB, Model};
use std::fs;

#[test]
fn copies_inherit_the_key_and_a_pool_can_demand_one() -> Result<()> {
    let fixture = BackupFixture::with_key()?;
    let cluster = &fixture.cluster;
    fixture.run("volume create plain 1M")?;
    let plain_backup = fixture.back_up("plain")?;
    fixture.says("clone plain x --encrypt", 1, "plain")?;

    fixture.run("pool set default --encrypt")?;
    fixture.says("clone plain x", 1, "only encrypted volumes")?;
    fixture.says(&format!("backup restore {plain_backup} x"), 1, "only encrypted volumes")?;

    let base = Model::create(cluster, "base", 18 * MIB, &[(7, 5000), (16 * MIB - 100, MIB)])?;
    fixture.run("snapshot create base@a")?;
    fixture.run("clone base@a copy")?;
    let copy = base.changed(cluster, "copy", &[(300, 3), (16 * MIB + 1, 70_000)])?;
    copy.ensure_in(cluster, "copy")?;
    base.ensure_in(cluster, "base@a")?;
    fixture.run("flatten copy")?;
    fixture.restores_to(&fixture.back_up("copy")?, &copy)?;

    let image = cluster.dir().join("image");
    fixture.run(&format!("volume save copy {}", image.display()))?;
    ensure!(fs::read(&image)? == copy.0, "the image differs");
    fixture.run(&format!("volume load {} loaded", image.display()))?;
    ensure!(fixture.run("volume info loaded")?["key"] == "main");
    copy.ensure_in(cluster, "loaded")
}
