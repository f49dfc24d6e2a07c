//! Follows docs/operations/lost-cluster.md: a new cluster gets all volumes from the store alone.

use anyhow::{Context, ensure};
use spline_fault::backup_fixture::{MIB, Model, id_of, objects};
use spline_fault::volume_io;
use spline_fault::workload::RECOVERY_LIMIT;
use spline_harness::{Cluster, binaries, tempdir, tool, wait_until};
use std::path::Path;
use std::process::Command;

const PAGE: &str = include_str!("../../../../docs/operations/lost-cluster.md");

/// Runs the commands in a part of the page. Only the store's directory is another one.
fn follow(part: &str, cluster: &Cluster, store: &Path) -> anyhow::Result<()> {
    let script: String =
        part.split("```bash\n").skip(1).filter_map(|rest| rest.split("```").next()).collect();
    let script = script.replace("/var/lib/spline/backups", "\"$STORE\"");
    let mut shell = Command::new("bash");
    shell.args([
        "-euxo",
        "pipefail",
        "-c",
        &format!("spline() {{ \"$SPLINE\" \"$@\"; }}\n{script}"),
    ]);
    shell.current_dir(cluster.dir()).env("SPLINE", binaries::find("spline")?).env("STORE", store);
    shell.env("SPLINE_MDS", cluster.mds_address().to_string());
    tool::run(shell.env("SPLINE_GATEWAY_ADMIN", cluster.gateway_admin().to_string())).map(drop)
}

#[test]
fn the_page_restores_a_lost_cluster_from_its_backups() -> anyhow::Result<()> {
    let (before, after) = PAGE.split_once("## After the loss").context("a heading")?;
    let store = tempdir()?;
    let old = volume_io::start()?;
    let worker = old.start_worker("")?;
    let web = Model::create(&old, "web", 18 * MIB, &[(512, MIB), (17 * MIB, 4096)])?;
    old.spline(&["clone", "web", "db"])?;
    follow(before, &old, store.path())?;
    // The store now has two volumes of this name, and the later one counts.
    old.spline(&["volume", "rm", "db", "--yes"])?;
    old.spline(&["clone", "web", "db"])?;
    let db = web.changed(&old, "db", &[(4 * MIB, 4096)])?;
    let pinned = id_of(&old.spline(&["backup", "create", "db"])?)?;
    old.spline(&["backup", "restore", &pinned, "trial", "--lazy"])?;
    let lost =
        old.spline(&["backup", "ls"])?[0]["cluster"].as_str().context("a cluster")?.to_owned();
    drop((worker, old));

    let new = volume_io::start()?;
    let _worker = new.start_worker("")?;
    follow(after, &new, store.path())?;
    let pin = wait_until("only the lost cluster's pin to be left", RECOVERY_LIMIT, || {
        let left = new.spline(&["backup", "ls", "--cluster", &lost])?;
        ensure!(
            left[0]["id"] == pinned && left[0]["pins"][1].is_null() && left[1].is_null(),
            "{left}"
        );
        Ok(left[0]["pins"][0].as_str().map(str::to_owned))
    })?;
    new.spline(&["backup", "unpin", &pinned, &pin, "--yes"])?;
    new.spline(&["backup", "sweep", "--all-clusters"])?;
    let data = objects(store.path(), "/d/")?;
    ensure!(
        data.len() == 5 && data.iter().all(|path| !path.to_string_lossy().contains(&lost)),
        "{data:?}"
    );
    ensure!(new.spline(&["backup", "schedule"])?.as_array().map(Vec::len) == Some(2));
    web.ensure_in(&new, "web")?;
    db.ensure_in(&new, "db")?;

    let own =
        new.spline(&["cluster", "status"])?["cluster_id"].as_str().context("an id")?.to_owned();
    // The name is now that of a volume which has been used.
    let again = new
        .command(&["backup", "restore", "--all", "--cluster", &own, "--except", "db"])?
        .output()?;
    let said = String::from_utf8_lossy(&again.stdout);
    ensure!(
        again.status.code() == Some(3) && said.contains("exists") && !said.contains("\"db\""),
        "{again:?}"
    );
    web.ensure_in(&new, "web")
}
