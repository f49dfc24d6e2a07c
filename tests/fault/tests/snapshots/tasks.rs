//! Tasks outlive their workers and the commands that began them, and end when they are cancelled.

use anyhow::{Context, ensure};
use rustix::process::{Pid, Signal, kill_process};
use serde_json::{Value, json};
use spline_fault::backup_fixture::{BackupFixture, MIB, Model, id_of, objects};
use spline_fault::eventually;
use spline_fault::operator::list;
use spline_fault::workload::RECOVERY_LIMIT;
use spline_harness::wait_until;
use std::io::{BufRead, BufReader};
use std::process::Stdio;

/// A fixture whose worker needs minutes for the volume `vm`.
fn slow_fixture() -> anyhow::Result<(BackupFixture, Model)> {
    let fixture = BackupFixture::start("task_rate = \"64K\"")?;
    let ranges: Vec<_> = (0..7).map(|chunk| (chunk * 16 * MIB, 2 * MIB)).collect();
    Model::create(&fixture.cluster, "vm", 98 * MIB, &ranges).map(|model| (fixture, model))
}

/// Waits until a task is partly done, and returns its id.
fn half_done(fixture: &BackupFixture, begun: &Value) -> anyhow::Result<u64> {
    wait_until("a task to be partly done", RECOVERY_LIMIT, || {
        let listed = fixture.run("task ls")?;
        let task = list(&listed["tasks"]).iter().find(|task| task["id"] == begun["task"]);
        let bytes = |key: &str| task.and_then(|task| task["progress"][key].as_u64()).unwrap_or(0);
        ensure!((1..bytes("total_bytes")).contains(&bytes("done_bytes")), "{listed}");
        Ok(begun["task"].as_u64())
    })
}

#[test]
fn a_flatten_and_a_backup_survive_kill_9() -> anyhow::Result<()> {
    let (mut fixture, parent) = slow_fixture()?;
    fixture.run("clone vm child")?;
    let backup = fixture.run("backup create vm --no-wait")?;
    let backing_up = half_done(&fixture, &backup)?;
    let flatten = half_done(&fixture, &fixture.run("flatten child --no-wait")?)?;
    fixture.worker.kill9()?;
    let child = parent.changed(&fixture.cluster, "child", &[(512, 512), (96 * MIB + 512, 8192)])?;
    fixture.worker.add_arguments(&["--task-rate", "0"]);
    fixture.worker.start()?;

    let ended = fixture.run(&format!("task wait {flatten}"))?;
    let sent = ended["progress"]["sent_bytes"].as_u64().unwrap_or(0) as usize;
    ensure!(
        ended["attempt"] == 2 && (1..=12 * MIB).contains(&sent),
        "it goes on where it was: {ended}"
    );
    ensure!(fixture.run(&format!("task wait {backing_up}"))?["attempt"] == 2);
    ensure!(fixture.run("flatten child")?["task"].is_null());
    fixture.run("volume rm vm --yes")?;
    child.ensure_in(&fixture.cluster, "child")?;
    fixture.restores_to(&id_of(&backup)?, &parent)
}

#[test]
fn ctrl_c_ends_the_wait_and_cancel_ends_the_task() -> anyhow::Result<()> {
    let (mut fixture, model) = slow_fixture()?;
    let begun = fixture.run("backup create vm --no-wait")?;
    let task = half_done(&fixture, &begun)?;
    let mut waiting = fixture
        .cluster
        .command(&["task", "wait", &task.to_string(), "--progress"])?
        .stderr(Stdio::piped())
        .spawn()?;
    let mut said = BufReader::new(waiting.stderr.take().context("piped")?).lines();
    ensure!(said.next().context("no progress")??.contains("\"total\""));
    kill_process(Pid::from_child(&waiting), Signal::INT)?;
    ensure!(said.last().context("no last word")??.contains("the task goes on"));
    ensure!(waiting.wait()?.code() == Some(1));
    half_done(&fixture, &begun)?;

    fixture.run("clone vm child")?;
    for task in [task, half_done(&fixture, &fixture.run("flatten child --no-wait")?)?] {
        fixture.run(&format!("task cancel {task}"))?;
        fixture.says(&format!("task wait {task}"), 1, "cancelled")?;
    }
    eventually("the worker to stop both", || {
        Ok(fixture.worker.log()?.matches("stopped").count() == 2)
    })?;
    fixture.sweep_until_empty()?;
    ensure!(
        fixture.run("backup ls")? == json!([]) && fixture.run("volume info child")?["layers"] == 1
    );
    model.ensure_in(&fixture.cluster, "child")?;

    // A worker that is stopped gives its tasks back.
    fixture.run("backup create vm --no-wait")?;
    eventually("a third attempt to begin", || {
        Ok(fixture
            .worker
            .log()?
            .lines()
            .filter(|line| line.contains("begins") && !line.contains("sweep"))
            .count()
            == 3)
    })?;
    ensure!(fixture.worker.terminate(RECOVERY_LIMIT)?.success());
    let listed = fixture.run("task ls")?;
    ensure!(listed["tasks"][0]["state"] == "waiting" && listed["workers"] == json!([]), "{listed}");
    fixture.says("backup ls", 1, "no worker")?;
    fixture.says("flatten child --no-wait", 0, "no worker")?;
    fixture.says("task wait 999999", 4, "999999")
}

#[test]
fn a_store_has_one_name_may_change_its_disk_and_may_be_read_only() -> anyhow::Result<()> {
    let fixture = BackupFixture::start("")?;
    let model = Model::create(&fixture.cluster, "vm", MIB, &[(0, 4096)])?;
    let (path, link) = (fixture.store.display(), fixture.store.with_extension("link"));
    std::os::unix::fs::symlink(&fixture.store, &link)?;
    fixture.says(&format!("backup store add second {}", link.display()), 3, "name=local")?;

    std::fs::rename(&fixture.store, fixture.store.with_extension("shelved"))?;
    std::fs::create_dir(&fixture.store)?;
    fixture.says(&format!("backup store add local {path}"), 0, "the store is empty")?;
    let id = fixture.back_up("vm")?;

    let before = objects(&fixture.store, "")?;
    ensure!(
        fixture.run(&format!("backup store add local {path} --read-only"))?["read_only"] == true
    );
    for line in ["backup create vm", "backup sweep", "backup schedule vm every 1h keep 1"] {
        fixture.says(line, 1, "read-only")?;
    }
    fixture.says(
        "backup restore vm new --lazy",
        2,
        &format!("spline backup restore {id} new --lazy"),
    )?;
    fixture.says(&format!("backup restore {id} new --lazy"), 0, "no pin")?;
    ensure!(objects(&fixture.store, "")? == before);

    ensure!(fixture.run(&format!("backup store add local {path}"))?["read_only"] == false);
    fixture.run(&format!("backup rm {id} --yes"))?;
    fixture.run("backup sweep")?;
    model.ensure_in(&fixture.cluster, "new")?;
    fixture.says(&format!("backup restore {id} new"), 3, "has been opened since")
}
