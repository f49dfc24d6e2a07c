//! Tasks outlive their workers and the commands that began them, and end when they are cancelled.

use crate::backup_fixture::{MIB, Model, Site, id_of, objects};
use anyhow::{Context, ensure};
use rustix::process::{Pid, Signal, kill_process};
use serde_json::{Value, json};
use spline_fault::workload::RECOVERY_LIMIT;
use spline_harness::wait_until;
use std::io::{BufRead, BufReader};
use std::process::Stdio;

/// A site whose worker needs minutes for the volume `vm`.
fn slow_site() -> anyhow::Result<(Site, Model)> {
    let site = Site::start("task_rate = \"64K\"")?;
    let ranges: Vec<_> = (0..7).map(|chunk| (chunk * 16 * MIB, 2 * MIB)).collect();
    Model::create(&site.cluster, "vm", 98 * MIB, &ranges).map(|model| (site, model))
}

/// Waits until a task is partly done, and returns its id.
fn half_done(site: &Site, begun: &Value) -> anyhow::Result<u64> {
    wait_until("a task to be partly done", RECOVERY_LIMIT, || {
        let listed = site.run("task ls")?;
        let task = listed["tasks"]
            .as_array()
            .into_iter()
            .flatten()
            .find(|task| task["id"] == begun["task"]);
        let bytes = |key: &str| task.and_then(|task| task["progress"][key].as_u64()).unwrap_or(0);
        ensure!((1..bytes("total_bytes")).contains(&bytes("done_bytes")), "{listed}");
        Ok(begun["task"].as_u64())
    })
}

#[test]
fn a_flatten_and_a_backup_survive_kill_9() -> anyhow::Result<()> {
    let (mut site, parent) = slow_site()?;
    site.run("clone vm child")?;
    let backup = site.run("backup create vm --no-wait")?;
    let backing_up = half_done(&site, &backup)?;
    let flatten = half_done(&site, &site.run("flatten child --no-wait")?)?;
    site.worker.kill9()?;
    let child = parent.changed(&site.cluster, "child", &[(512, 512), (96 * MIB + 512, 8192)])?;
    site.worker.add_arguments(&["--task-rate", "0"]);
    site.worker.start()?;

    let ended = site.run(&format!("task wait {flatten}"))?;
    let sent = ended["progress"]["sent_bytes"].as_u64().unwrap_or(0) as usize;
    ensure!(
        ended["attempt"] == 2 && (1..=12 * MIB).contains(&sent),
        "it goes on where it was: {ended}"
    );
    ensure!(site.run(&format!("task wait {backing_up}"))?["attempt"] == 2);
    ensure!(site.run("flatten child")?["task"].is_null());
    site.run("volume rm vm --yes")?;
    child.is_in(&site.cluster, "child")?;
    site.restores_to(&id_of(&backup)?, &parent)
}

#[test]
fn ctrl_c_ends_the_wait_and_cancel_ends_the_task() -> anyhow::Result<()> {
    let (mut site, model) = slow_site()?;
    let begun = site.run("backup create vm --no-wait")?;
    let task = half_done(&site, &begun)?;
    let mut waiting = site
        .cluster
        .command(&["task", "wait", &task.to_string(), "--progress"])?
        .stderr(Stdio::piped())
        .spawn()?;
    let mut said = BufReader::new(waiting.stderr.take().context("piped")?).lines();
    ensure!(said.next().context("no progress")??.contains("\"total\""));
    kill_process(Pid::from_child(&waiting), Signal::INT)?;
    ensure!(said.last().context("no last word")??.contains("the task goes on"));
    ensure!(waiting.wait()?.code() == Some(1));
    half_done(&site, &begun)?;

    site.run("clone vm child")?;
    for task in [task, half_done(&site, &site.run("flatten child --no-wait")?)?] {
        site.run(&format!("task cancel {task}"))?;
        site.says(&format!("task wait {task}"), 1, "cancelled")?;
    }
    wait_until("the worker to stop both", RECOVERY_LIMIT, || {
        Ok((site.worker.log()?.matches("stopped").count() == 2).then_some(()))
    })?;
    site.sweep_until_empty()?;
    ensure!(site.run("backup ls")? == json!([]) && site.run("volume info child")?["layers"] == 1);
    model.is_in(&site.cluster, "child")?;

    // A worker that is stopped gives its tasks back.
    site.run("backup create vm --no-wait")?;
    wait_until("a third attempt to begin", RECOVERY_LIMIT, || {
        Ok((site
            .worker
            .log()?
            .lines()
            .filter(|line| line.contains("begins") && !line.contains("sweep"))
            .count()
            == 3)
            .then_some(()))
    })?;
    ensure!(site.worker.terminate(RECOVERY_LIMIT)?.success());
    let listed = site.run("task ls")?;
    ensure!(listed["tasks"][0]["state"] == "waiting" && listed["workers"] == json!([]), "{listed}");
    site.says("backup ls", 1, "no worker")?;
    site.says("flatten child --no-wait", 0, "no worker")?;
    site.says("task wait 999999", 4, "999999")
}

#[test]
fn a_store_has_one_name_may_change_its_disk_and_may_be_read_only() -> anyhow::Result<()> {
    let site = Site::start("")?;
    let model = Model::create(&site.cluster, "vm", MIB, &[(0, 4096)])?;
    let (path, link) = (site.store.display(), site.store.with_extension("link"));
    std::os::unix::fs::symlink(&site.store, &link)?;
    site.says(&format!("backup store add second {}", link.display()), 3, "name=local")?;

    std::fs::rename(&site.store, site.store.with_extension("shelved"))?;
    std::fs::create_dir(&site.store)?;
    site.says(&format!("backup store add local {path}"), 0, "the store is empty")?;
    let id = site.back_up("vm")?;

    let before = objects(&site.store, "")?;
    ensure!(site.run(&format!("backup store add local {path} --read-only"))?["read_only"] == true);
    for line in ["backup create vm", "backup sweep", "backup schedule vm every 1h keep 1"] {
        site.says(line, 1, "read-only")?;
    }
    site.says(
        "backup restore vm new --lazy",
        2,
        &format!("spline backup restore {id} new --lazy"),
    )?;
    site.says(&format!("backup restore {id} new --lazy"), 0, "no pin")?;
    ensure!(objects(&site.store, "")? == before);

    ensure!(site.run(&format!("backup store add local {path}"))?["read_only"] == false);
    site.run(&format!("backup rm {id} --yes"))?;
    site.run("backup sweep")?;
    model.is_in(&site.cluster, "new")?;
    site.says(&format!("backup restore {id} new"), 3, "has been opened since")
}
