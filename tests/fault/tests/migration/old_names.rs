//! What a move with two names leaves behind: a name that exports still use, and a restored backup
//! of the metadata from during the copy.

use anyhow::ensure;
use spline_fault::history::History;
use spline_fault::move_fixture::{ANSWERS, filled, loaded, refused, spline, start, until_copying};
use spline_fault::operator::{restore_metadata, wait_for_warning};
use spline_fault::workload::{self, BLOCKS, EXPORT_BYTES, RECOVERY_LIMIT};
use spline_harness::{Cluster, Export, Tool, binaries, ensure_contains, tool};
use std::fs;

#[test]
fn a_name_stays_reserved_while_an_export_uses_it() -> anyhow::Result<()> {
    let mut cluster = start()?;
    let mut export = cluster.export("db", false)?;
    let load = loaded(&export, History::new(BLOCKS))?;
    spline(&cluster, "volume create other 1M")?;
    spline(&cluster, "volume move db b")?;

    let mut ls = std::process::Command::new(binaries::find("spline")?);
    let table = tool::run(ls.args(["volume", "ls", "--mds", &cluster.mds_address().to_string()]))?;
    ensure!(table.contains("moved-to:b") && table.contains("moved-from:db"), "{table}");
    spline(&cluster, "volume rm db --yes")?;
    for line in ["volume create db 1M", "clone other db", "volume rename other db"] {
        refused(&cluster, line, "an export may still use this name")?;
    }

    // The way back leads to the same data.
    spline(&cluster, "volume move b db")?;
    load.wait_for_progress(ANSWERS)?;
    spline(&cluster, "volume rm b --yes")?;
    spline(&cluster, "volume move db c")?;
    spline(&cluster, "volume rm db --yes")?;

    // No row tells of the name any more, and a new leader has not heard the gateway yet.
    spline(&cluster, "volume move c d")?;
    cluster.mds.restart()?;
    refused(&cluster, "volume create db 1M", "an export may still use this name")?;
    load.finish()?;
    export.nebd.terminate(RECOVERY_LIMIT)?;
    cluster.create_volume("db", "1M")
}

#[test]
fn a_new_file_at_a_moved_path_does_not_get_the_running_export() -> anyhow::Result<()> {
    let cluster = start()?;
    let [path, qcow2] = ["a.img", "b.qcow2"].map(|name| cluster.dir().join(name));
    let file = format!("file:{}", path.display());
    let nbd = |command: &str| {
        let mut spline = std::process::Command::new(binaries::find("spline")?);
        spline.args(["nbd", command, &file]).env("SPLINE_RUNTIME_DIR", cluster.dir().join("cli"));
        spline.env("SPLINE_GATEWAY_ADMIN", cluster.gateway_admin().to_string());
        tool::run(spline.env("SPLINE_GATEWAY", cluster.gateway_socket()))
    };

    Tool::new("qemu-img").args(["create", "-f", "qcow2", &path.to_string_lossy(), "1M"]).run()?;
    refused(&cluster, &format!("volume move {file} b"), "qcow2 image")?;
    refused(&cluster, &format!("volume move db file:{}", qcow2.display()), "raw disk")?;

    fs::File::create(&path)?.set_len(EXPORT_BYTES)?;
    let uri = nbd("export")?;
    let checked = (|| {
        spline(&cluster, &format!("volume move {file} b"))?;
        ensure!(nbd("export")? == uri, "the name still leads to the export's volume");
        fs::remove_file(&path)?;
        fs::File::create(&path)?.set_len(EXPORT_BYTES)?;
        ensure_contains(&format!("{:?}", nbd("export")), "serves a volume that has moved")
    })();
    nbd("rm").and(checked)
}

/// Restores a backup from during a move that has ended since. The guest has written after the
/// switch, and still runs if `is_running`.
fn restored_after(line: &str, is_running: bool) -> anyhow::Result<(Cluster, Export, History)> {
    let mut cluster = start()?;
    let (history, backup) = (filled(&cluster)?, cluster.dir().join("backup"));
    let mut export = cluster.export("db", false)?;
    spline(&cluster, &format!("volume move {line} --rate 1K --no-wait"))?;
    if line.contains("--pool") {
        until_copying(&cluster)?;
    }
    spline(&cluster, &format!("mds backup {}", backup.display()))?;
    spline(&cluster, &format!("volume move {line} --rate none"))?;

    let history = loaded(&export, history)?.finish()?;
    if !is_running {
        export.nebd.terminate(RECOVERY_LIMIT)?;
    }
    restore_metadata(&mut cluster, &backup)?;
    Ok((cluster, export, history))
}

#[test]
fn a_destination_that_may_be_the_valid_copy_is_never_wiped() -> anyhow::Result<()> {
    for (line, destination) in [("db b", "b"), ("db --pool cold", "db.new-2")] {
        let (cluster, _, mut history) = restored_after(line, false)?;
        let advice = format!("spline volume move --complete {destination}");
        ensure!(wait_for_warning(&cluster, "move_in_doubt")?.to_string().contains(&advice));
        refused(&cluster, "volume move --forget --yes db", &advice)?;
        for name in ["db", destination] {
            let log = Export::refused(cluster.dir(), &cluster.gateway_socket(), name)?;
            ensure!(log.contains(&advice), "{log}");
        }
        for line in [&format!("volume move {line}"), "snapshot create db@a", "volume rm db --yes"] {
            refused(&cluster, line, "")?;
        }

        spline(&cluster, advice.trim_start_matches("spline "))?;
        workload::verify(&cluster.export("db", false)?.socket, "db", &mut history)?;
    }
    Ok(())
}

#[test]
fn forgetting_a_move_in_doubt_keeps_both_copies() -> anyhow::Result<()> {
    let (cluster, _, mut history) = restored_after("db --pool cold", false)?;
    spline(&cluster, "volume move --forget --yes db.new-2")?;

    let mut complete = std::process::Command::new(binaries::find("spline")?);
    complete.args(["volume", "move", "--complete", "db", "--mds"]);
    let said = tool::run(complete.arg(cluster.mds_address().to_string()))?;
    ensure!(said.contains("nothing was changed"), "the stale copy is called valid: {said}");

    cluster.export("db", false)?;
    workload::verify(&cluster.export("db.new-2", false)?.socket, "db.new-2", &mut history)
}

#[test]
fn a_guest_that_runs_ends_the_doubt() -> anyhow::Result<()> {
    for line in ["db b", "db --pool cold"] {
        let (mut cluster, mut export, mut history) = restored_after(line, true)?;
        spline(&cluster, &format!("volume move {line}"))?;
        cluster.gateway.restart()?;
        workload::verify(&export.socket, "db", &mut history)?;

        // From here on the export has the large epochs of restored metadata.
        export.nebd.restart()?;
        export.wait_until_serving()?;
        workload::verify(&export.socket, "db", &mut history)?;
        cluster.gateway.restart()?;
        workload::verify(&export.socket, "db", &mut history)?;
    }
    Ok(())
}

#[test]
fn a_guest_whose_gateway_could_not_report_waits_and_gets_no_stale_data() -> anyhow::Result<()> {
    for is_during_copy in [true, false] {
        let mut cluster = start()?;
        let (history, backup) = (filled(&cluster)?, cluster.dir().join("backup"));
        let export = cluster.export("db", false)?;
        if is_during_copy {
            spline(&cluster, "volume move db --pool cold --rate 1K --no-wait")?;
            until_copying(&cluster)?;
        }
        spline(&cluster, &format!("mds backup {}", backup.display()))?;
        spline(&cluster, "volume move db --pool cold --rate none")?;
        let mut history = loaded(&export, history)?.finish()?;

        cluster.gateway.kill9()?;
        restore_metadata(&mut cluster, &backup)?;
        cluster.gateway.start()?;
        let words = if is_during_copy { "--complete db.new-2" } else { "this is its stale copy" };
        export.nebd.wait_for_log(words, RECOVERY_LIMIT)?;

        if is_during_copy {
            spline(&cluster, "volume move --complete db.new-2")?;
            workload::verify(&export.socket, "db", &mut history)?;
        } else {
            spline(&cluster, "volume rename --force db stale")?;
            export.nebd.wait_for_log("start the export again: name=stale", RECOVERY_LIMIT)?;
        }
    }
    Ok(())
}
