//! The commands of a tier, with a directory as its store.

use crate::fixture::{Fixture, shell, spline, start_cluster};
use crate::tiered::TURN_ON;
use anyhow::{Context, Result, ensure};
use spline_fault::operator::ensure_refused;
use std::path::Path;

/// Inverts a byte in the first frame of the only object: ciphertext may have any fixed value
/// already. The file server may be reading the object, so that keeps its length.
fn toggle_damage(store: &Path) -> Result<()> {
    let script = r#"
        set -- spline1/*/tier-*/?/*; [ $# = 1 ]
        byte=$(od -An -tu1 -j99 -N1 "$1")
        printf "\\$(printf %o $((byte ^ 255)))" | dd of="$1" bs=1 seek=99 conv=notrunc"#;
    shell(store, script)
}

#[test]
fn cold_data_is_encrypted_checked_and_brought_back() -> Result<()> {
    let mut fixture = Fixture::on(start_cluster()?.encrypted()?)?;
    let _worker = fixture.cluster.start_worker("")?;
    let (store, dir) = (fixture.cluster.add_store("cold")?, fixture.directory("dir")?);
    dir.shell("seq -f secret-%g 300000 >large; echo secret-small >small; cp large small $A")?;

    let begun = fixture.cluster.command(&Vec::from_iter(TURN_ON.split(' ')))?.output()?;
    let notice = String::from_utf8_lossy(&begun.stderr);
    ensure!(begun.status.success() && notice.contains("can not be cloned"), "{begun:?}");
    let usage = fixture.make_cold()?;
    ensure!(usage.cold_bytes > 3 << 20 && usage.objects == 1, "{usage:?}");
    shell(&store, "prints '' sh -c '! grep -rlF secret-'")?;
    dir.shell("[ $(($(stat -f -c '%a * %S' $A))) -gt $((1 << 40)) ]; [ $(du -k $A/large | cut -f1) -gt 3000 ]")?;

    let (cluster, image) = (&fixture.cluster, dir.local.join("image").display().to_string());
    ensure_refused(cluster, &["backup", "store", "rm", "cold"], "spline fs tier shared --off")?;
    ensure_refused(cluster, &["clone", "shared", "copy"], "can not be cloned")?;
    ensure_refused(cluster, &["volume", "save", "shared", &image], "can not be saved")?;

    toggle_damage(&store)?;
    dir.shell("fails 'Input/output error' cat $B/large; cmp small $B/small")?;
    ensure_refused(cluster, &["fs", "check", "shared", "--data"], "/dir/large")?;
    fixture.wait_for_warning("fs check NAME --data")?;

    toggle_damage(&store)?;
    let warmed = spline(cluster, "fs warm shared /dir")?;
    ensure!(warmed["files"] == 2 && warmed["fetched_bytes"].as_u64().context("none")? > 0, warmed);

    let ended = spline(cluster, "fs tier shared --off")?;
    ensure!(ended["tier"].is_null() || ended["tier"]["mode"] == "off", ended);
    spline(cluster, "backup store rm cold")?;
    // The file server may be deleting the same files.
    shell(&store, "rm -rf spline1")?;
    dir.shell("cmp large $B/large; cmp small $B/small")?;
    fixture.finish()
}

#[test]
fn a_mounted_tier_follows_its_store_to_a_new_path() -> Result<()> {
    let mut fixture = Fixture::start()?;
    let _worker = fixture.cluster.start_worker("")?;
    let (store, dir) = (fixture.cluster.add_store("cold")?, fixture.directory("dir")?);
    dir.shell("seq 100000 >first; cp first $A; sync $A/first")?;
    spline(&fixture.cluster, TURN_ON)?;
    let first = fixture.wait_for_usage(|usage| usage.hot_bytes == 0 && usage.cold_bytes > 0)?;

    let copy = store.with_extension("copy");
    shell(&store, &format!("cp -a . {copy:?}"))?;
    spline(&fixture.cluster, &format!("backup store add cold {}", copy.display()))?;
    dir.shell("seq 200000 >second; cp second $A; sync $A/second")?;
    fixture.wait_for_usage(|usage| usage.hot_bytes == 0 && usage.cold_bytes > first.cold_bytes)?;

    std::fs::remove_dir_all(&store)?;
    fixture.make_cold()?;
    dir.shell("cmp first $B/first; cmp second $B/second")?;
    fixture.finish()
}
