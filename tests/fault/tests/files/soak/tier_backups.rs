//! The scheduled backups of a tenant's tiered file system, restored in a second cluster.

use crate::fixture::{shell, spline, start_cluster};
use anyhow::{Context, Result, ensure};
use serde_json::Value;
use spline_fault::operator::{ensure_refused, list};
use spline_fault::workload::RECOVERY_LIMIT;
use spline_harness::{Cluster, Mount, Process, tempdir, wait_calmly};
use std::fs;
use std::path::Path;

const FILES: &str = "acme/files";

/// A cluster with the tenant `acme`, a store `cold` of its own, and the shared store `vault`.
struct Site {
    _servers: [Process; 2],
    cluster: Cluster,
}

impl Site {
    /// The tenant gets its key from the `other` site, if there is one.
    fn start(vault: &Path, other: Option<&Self>) -> Result<Self> {
        let cluster = start_cluster()?.with_key_dir()?.with_certificate()?;
        if let Some(other) = other {
            let key = |cluster: &Cluster| cluster.key_dir().join("acme.key");
            fs::create_dir_all(cluster.key_dir())?;
            fs::copy(key(&other.cluster), key(&cluster))?;
        }
        spline(&cluster, "key add acme")?;
        spline(&cluster, "tenant add acme --size 10G --key acme")?;

        let servers = [cluster.start_worker("")?, cluster.start_file_server()?.process];
        cluster.add_store("cold")?;
        spline(&cluster, &format!("backup store add vault {}", vault.display()))?;
        Ok(Self { _servers: servers, cluster })
    }

    fn run(&self, line: &str) -> Result<Value> {
        spline(&self.cluster, line)
    }

    fn refuses(&self, line: &str, why: &str) -> Result<()> {
        ensure_refused(&self.cluster, &Vec::from_iter(line.split(' ')), why)
    }

    /// Runs a script in the directory `twin`, with a file system mounted at `$M`.
    fn with_mount(&self, name: &str, twin: &Path, script: &str) -> Result<()> {
        let mount = Mount::new(&self.cluster, name, "a", &[])?;
        shell(twin, &format!("M={:?}\n{script}", mount.path()))?;
        mount.unmount()
    }

    /// Writes a file here and in `twin`, and waits until it is cold.
    fn add_cold_file(&self, twin: &Path, file: &str) -> Result<()> {
        let script = format!("head -c 32M /dev/urandom >{file}; cp {file} $M; sync $M/{file}");
        self.with_mount(FILES, twin, &script)?;
        wait_calmly("all data to be cold", RECOVERY_LIMIT, || {
            let info = self.run(&format!("fs info {FILES}"))?;
            ensure!(info["tier"]["usage"]["hot_bytes"] == 0, "{info}");
            Ok(Some(()))
        })
    }

    fn back_up(&self) -> Result<String> {
        let made = self.run(&format!("backup create {FILES} --to vault"))?;
        Ok(made["id"].as_str().context("no id")?.to_owned())
    }

    /// Waits for a backup of the present content, and for the older ones to expire.
    fn await_scheduled_backup(&self, mark: &str) -> Result<()> {
        self.run(&format!("snapshot create {FILES}@{mark}"))?;
        let snapshots = self.run(&format!("snapshot ls {FILES}"))?;
        let marked = list(&snapshots).iter().find(|it| it["name"] == mark);
        let era = marked.and_then(|it| it["era"].as_u64()).context("no era")?;

        wait_calmly("a scheduled backup", RECOVERY_LIMIT, || {
            let all = self.run("backup ls --store vault")?;
            let oldest = list(&all).iter().min_by_key(|it| it["era"].as_u64()).context("none")?;
            ensure!(oldest["era"].as_u64() > Some(era) && oldest["has_cold_data"] == true, "{all}");
            Ok(Some(()))
        })
    }
}

#[test]
fn a_second_cluster_restores_a_tenants_scheduled_backup_and_backs_it_up_again() -> Result<()> {
    let (vault, twin) = (tempdir()?, tempdir()?);
    let (vault, twin) = (vault.path(), twin.path());
    let old = Site::start(vault, None)?;
    old.run("fs create acme/files 1G")?;
    old.run("fs tier acme/files --store cold --after 0 --keep 1s")?;
    old.run("backup schedule --to vault acme/files every 3s keep 1")?;

    // The backup that has copied the first file expires.
    for file in ["first", "second"] {
        old.add_cold_file(twin, file)?;
        old.await_scheduled_backup(file)?;
    }
    old.run("backup schedule acme/files off")?;
    old.run("backup sweep vault")?;
    let new = Site::start(vault, Some(&old))?;
    drop(old);

    new.run("tenant set acme --stored 64M")?;
    new.refuses("backup restore --all", "tenant acme has room for")?;
    new.run("tenant set acme --stored auto")?;
    new.run("backup restore --all --lazy")?;
    new.refuses("fs tier acme/files --after 1d", "add --store")?;

    // This backup gets its objects from the other cluster's.
    let id = new.back_up()?;
    new.run(&format!("backup restore {id} acme/fetched --wait"))?;
    new.with_mount("acme/fetched", twin, "diff -r . $M")?;

    // And this one from a tier with the objects of two owners.
    new.run("fs tier acme/files --store cold")?;
    new.add_cold_file(twin, "third")?;
    new.run(&format!("backup restore {} acme/again --lazy", new.back_up()?))?;

    for name in [FILES, "acme/again"] {
        new.with_mount(name, twin, "diff -r . $M")?;
        new.run(&format!("fs check {name}"))?;
    }
    Ok(())
}
