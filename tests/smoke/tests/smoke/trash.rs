//! Deleted volumes come back from the trash, until their time is over.

use anyhow::ensure;
use serde_json::json;
use spline_fault::backup_fixture::MIB;
use spline_fault::operator::list;
use spline_fault::shell::Shell;
use spline_fault::volume_io::{content, write};

#[test]
fn deleted_volumes_come_back_whole_and_then_give_their_space_back() -> anyhow::Result<()> {
    let mut sh = Shell::with_trash("")?;
    sh.lines("spline volume create vm 2M --label env=prod")?;
    write(&sh.0, "vm", 0, &[1; 2 * MIB])?;
    sh.lines("spline snapshot create vm@a; spline snapshot schedule vm daily keep 2")?;
    write(&sh.0, "vm", 0, &[2; MIB])?;

    protection(&sh)?;
    let id = deletion(&sh)?;
    sh.0.mds.restart()?;
    sh.until("trash ls", |all| list(all).len() == 2)?;
    restore(&sh, id)?;
    expiry(&sh)
}

fn protection(sh: &Shell) -> anyhow::Result<()> {
    assert_eq!(sh.json("volume set vm protected=true iops=9000")?["protected"], true);
    sh.refuses("volume rm vm --yes --force --purge --snapshots delete", 1, "protected=false")?;
    sh.refuses("snapshot rollback vm@a --force", 1, "can not be rolled back")?;
    sh.refuses("volume set vm protected=maybe", 2, "protected=true or")?;
    sh.lines("spline volume set vm protected=false").map(drop)
}

/// Returns the id of the first of two volumes named `vm` in the trash.
fn deletion(sh: &Shell) -> anyhow::Result<u64> {
    assert!(sh.json("volume rm vm --yes --snapshots delete")?["expires_unix_ms"].is_u64());
    assert_eq!((sh.names("volume ls")?, sh.names("snapshot ls")?), (String::new(), String::new()));
    let bytes = |pools: &serde_json::Value| {
        ["used", "snapshot", "trash", "promised"].map(|it| pools[0][&format!("{it}_bytes")].clone())
    };
    sh.until("df", |pools| bytes(pools) == [3 * MIB, MIB, 3 * MIB, 0])?;
    let id = sh.json("trash ls vm")?[0]["id"].as_u64().expect("an id");

    sh.lines("spline volume create vm 1M; spline snapshot create vm@a")?;
    sh.refuses("trash restore vm", 3, "--as")?;
    sh.refuses("trash restore other", 4, "no such volume")?;
    sh.lines("spline volume rm vm --yes --snapshots keep")?;
    sh.refuses("trash purge vm --yes", 2, "--id")?;
    sh.refuses("trash purge --all", 2, "--yes")?;
    Ok(id)
}

fn restore(sh: &Shell, id: u64) -> anyhow::Result<()> {
    // The other volume has kept a snapshot of that name.
    sh.refuses(&format!("trash restore --id {id}"), 3, "vm@a")?;
    for _ in 0..2 {
        let back = sh.json(&format!("trash restore --id {id} --as old"))?;
        assert_eq!((&back["labels"], &back["id"]), (&json!({ "env": "prod" }), &json!(id)));
    }
    ensure!(content(&sh.0, "old")? == [[2; MIB], [1; MIB]].concat(), "the volume differs");
    ensure!(content(&sh.0, "old@a")? == [1; 2 * MIB], "the snapshot differs");
    assert_eq!(sh.json("snapshot schedule")?[0]["volume"], "old");

    sh.lines("spline trash purge vm --yes; spline snapshot rm vm@a").map(drop)
}

fn expiry(sh: &Shell) -> anyhow::Result<()> {
    sh.lines("spline volume create kept 1M; spline volume create gone 1M")?;
    sh.lines("spline volume rm kept --yes; spline volume rm gone --yes --purge")?;
    sh.lines("spline cluster set trash_time=1s; spline volume rm old --yes --snapshots delete")?;

    sh.until("df", |pools| pools[0]["complete"] == true && pools[0]["used_bytes"] == 0)?;
    assert_eq!(sh.names("trash ls")?, "kept", "it keeps the time that it was promised");
    Ok(())
}
