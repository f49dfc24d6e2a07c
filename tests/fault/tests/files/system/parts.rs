//! Mounts of a snapshot, of one directory and for reading alone, and directory quotas.

use crate::fixture::{Fixture, shell, spline};
use anyhow::{Result, ensure};
use spline_fault::operator::ensure_refused;
use spline_harness::{Mount, ensure_error};

#[test]
fn a_mount_shows_a_snapshot_or_a_directory_and_may_be_read_only() -> Result<()> {
    let mut fixture = Fixture::start()?;
    let dir = fixture.directory("home")?;
    dir.shell("mkdir $A/alice; echo old >$A/alice/file; seq 400000 >$A/alice/large")?;
    spline(&fixture.cluster, "snapshot create shared@old")?;
    dir.shell("echo new >$A/alice/file; rm $A/alice/large")?;

    let mount = |name, options: &[&str]| Mount::new(&fixture.cluster, name, "c", options);
    ensure_error(mount("shared", &["path=/home/bob"]), "no such directory")?;
    let old = mount("shared@old", &["path=/home/alice"])?;
    let reader = mount("shared", &["ro"])?;
    let alice = mount("shared", &["path=/home/alice"])?;

    let has_old = "prints old cat file; seq 400000 | cmp large; fails Read-only touch new";
    shell(old.path(), has_old)?;
    shell(reader.path(), "prints new cat home/alice/file; fails Read-only rm home/alice/file")?;
    shell(alice.path(), "prints file ls; fails 'No such' cat later; echo own >file")?;
    dir.shell("prints own cat $B/alice/file; echo seen >$B/alice/later")?;
    shell(alice.path(), "prints seen cat later")?;

    fixture.server.restart()?;
    shell(old.path(), &format!("dd if=large iflag=nocache count=0; {has_old}"))?;
    [old, reader, alice].into_iter().try_for_each(Mount::unmount)?;
    spline(&fixture.cluster, "snapshot rm shared@old --yes")?;
    fixture.finish()
}

#[test]
fn a_quota_is_exact_on_all_mounts_and_df_shows_it() -> Result<()> {
    let mut fixture = Fixture::start()?;
    let dir = fixture.directory("alice")?;
    spline(&fixture.cluster, "fs quota shared /alice --size 3M --files 3")?;
    dir.shell(
        "free() { df --output=$1 -B1 $B | tail -n 1 | tr -d ' '; }
         prints $((3 << 20)) free size
         dd if=/dev/zero of=$A/one bs=1M count=2
         prints $((1 << 20)) free avail
         fails quota dd if=/dev/zero of=$B/two bs=64K
         prints $((1 << 20)) stat -c %s $A/two
         mkdir $A/three
         fails quota touch $B/four
         fails cross-device ln $A/one $A/../link",
    )?;

    fixture.server.restart()?;
    let cluster = &fixture.cluster;
    let quota = spline(cluster, "fs quota shared /alice --files none")?;
    ensure!(quota["bytes"] == 3 << 20 && quota["files"] == 3, "{quota}");
    dir.shell("touch $B/four; mv $A/one $A/..; until echo text >$B/four; do sleep 0.1; done")?;

    ensure_refused(cluster, &["fs", "quota", "shared", "/alice/three", "--size", "1M"], "nest")?;
    ensure_refused(cluster, &["fs", "quota", "shared", "/bob", "--size", "1M"], "/bob")?;
    fixture.finish()
}

#[test]
fn a_directory_with_files_gets_a_quota_and_loses_it() -> Result<()> {
    let fixture = Fixture::start()?;
    let dir = fixture.directory("alice")?;
    dir.shell(
        "mkdir $A/sub; touch $A/sub/{1..300}
         dd if=/dev/zero of=$A/sub/data bs=1M count=1 conv=fsync",
    )?;

    let quota = spline(&fixture.cluster, "fs quota shared /alice --size 1M")?;
    ensure!(quota["bytes"] == 1 << 20 && quota["files"] == 302, "{quota}");
    ensure!(quota["counting"] == false, "{quota}");
    dir.shell(
        "fails quota dd if=/dev/zero of=$B/sub/300 bs=4K count=1 conv=fsync
         fails cross-device ln $B/sub/data $B/../link",
    )?;

    spline(&fixture.cluster, "fs quota shared /alice --size none")?;
    dir.shell("ln $B/sub/data $B/../link; echo text >$B/sub/300")?;
    fixture.finish()
}
