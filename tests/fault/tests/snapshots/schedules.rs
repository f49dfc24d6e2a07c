//! Schedules make snapshots and backups, and delete their old ones, also after the metadata server
//! was killed.

use anyhow::{Context, ensure};
use spline_fault::backup_fixture::id_of;
use spline_fault::eventually;
use spline_fault::volume_io::{content, start, write};
use spline_fault::workload::RECOVERY_LIMIT;
use spline_harness::wait_until;
use std::collections::BTreeSet;

#[test]
fn keep_the_newest_and_what_was_made_by_hand() -> anyhow::Result<()> {
    let mut cluster = start()?;
    let mut worker = cluster.start_worker("")?;
    cluster.add_store("s")?;
    cluster.create_volume("v", "1M")?;
    cluster.spline(&["snapshot", "create", "v@mine"])?;
    cluster.spline(&["backup", "create", "v@mine"])?;
    let data = vec![7; 1 << 20];
    write(&cluster, "v", 0, &data)?;
    let kinds = ["snapshot", "backup"];
    for kind in kinds {
        cluster.spline(&[kind, "schedule", "v", "every", "1s", "keep", "2"])?;
    }
    cluster.mds.restart()?;

    let list =
        |kind, what| cluster.spline(&[kind, what, "v"])?.as_array().cloned().context("no list");
    let mut seen = [BTreeSet::new(), BTreeSet::new()];
    eventually("one of each kind to expire", || {
        let mut have_expired = true;
        for (kind, seen) in kinds.iter().zip(&mut seen) {
            let eras: BTreeSet<_> =
                list(*kind, "ls")?.iter().map(|made| made["era"].as_u64()).collect();
            seen.extend(eras.iter().copied());
            have_expired &= seen.len() > eras.len();
        }
        Ok(have_expired)
    })?;
    // Nothing more is made, so that what is left can be counted.
    for kind in kinds {
        cluster.spline(&[kind, "schedule", "v", "every 366d keep 2"])?;
    }
    let mut newest = Vec::new();
    for (kind, seen) in kinds.iter().zip(&seen) {
        let mut left = wait_until("three to be left", RECOVERY_LIMIT, || {
            Ok(Some(list(*kind, "ls")?).filter(|left| left.len() == 3))
        })?;
        ensure!(
            left[0]["name"] == "mine" && Some(&left[2]["era"].as_u64()) >= seen.last(),
            "{left:?}"
        );
        newest.extend(left.pop());
    }
    ensure!(
        content(&cluster, &format!("v@{}", newest[0]["name"].as_str().context("no name")?))?
            == data
    );
    cluster.spline(&["backup", "sweep"])?;
    cluster.spline(&["backup", "restore", &id_of(&newest[1])?, "r", "--lazy"])?;
    ensure!(content(&cluster, "r")? == data, "the backup that first held the data has expired");

    worker.terminate(RECOVERY_LIMIT)?;
    eventually("the status to miss the worker", || {
        let warnings = cluster.spline(&["cluster", "status"])?["warnings"].to_string();
        Ok(warnings.contains("no_worker") && warnings.contains("backup_unserved"))
    })?;
    for kind in kinds {
        ensure!(list(kind, "schedule")?[0]["rule"] == "every 366d at 00:00 keep 2 last");
        let set = cluster.spline(&[
            kind,
            "schedule",
            "v",
            "yearly on the 2nd at 3am asia/tokyo keep 2",
        ])?;
        let next = set["next_time"].as_str().context("no time")?;
        ensure!(set["time_zone"] == "Asia/Tokyo" && next.ends_with("-01-02 03:00:00 JST"), "{set}");
        cluster.spline(&[kind, "schedule", "v", "off"])?;
        ensure!(list(kind, "schedule")?.is_empty());
    }
    Ok(())
}
