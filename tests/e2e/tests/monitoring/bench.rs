//! `spline bench`: its figures, and that it leaves nothing behind.

use anyhow::{Context, ensure};
use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;
use spline_harness::cluster::START_LIMIT;
use spline_harness::{Cluster, Shape, wait_until};
use std::process::{Child, Stdio};

fn names(list: Value) -> anyhow::Result<Vec<String>> {
    let all = list.as_array().with_context(|| format!("no list: {list}"))?;
    Ok(all.iter().filter_map(|it| Some(it["name"].as_str()?.to_owned())).collect())
}

fn volumes(cluster: &Cluster) -> anyhow::Result<Vec<String>> {
    names(cluster.run("volume ls")?)
}

/// Starts a long run, and waits until it writes to its volume.
fn start(cluster: &Cluster) -> anyhow::Result<Child> {
    let mut command = cluster.command(&["bench", "--size", "16M", "--time", "1h"])?;
    let mut child = command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn()?;
    wait_until("the scratch volume", START_LIMIT, || {
        if child.try_wait()?.is_some() {
            return Ok(Some(()));
        }
        let Some(name) = volumes(cluster)?.pop() else { return Ok(None) };
        let info = cluster.spline(&["volume", "info", &name])?;
        Ok((info["segments_allocated"] == 1).then_some(()))
    })?;
    ensure!(child.try_wait()?.is_none(), "it has ended: {:?}", child.wait_with_output());
    Ok(child)
}

#[test]
fn each_workload_has_figures_and_other_volumes_stay_untouched() -> anyhow::Result<()> {
    let cluster = Cluster::start_as(&Shape::one_disk())?;
    cluster.create_volume("bench", "16M")?;

    let report = cluster.run("bench --size 16M --time 1s")?;
    let rows = report["workloads"].as_array().context("workloads")?;
    ensure!(rows.len() == 6, "{report}");
    for row in rows {
        let times = ["p50_us", "p99_us", "max_us"].map(|key| row[key].as_u64());
        ensure!(row["bytes_per_second"].as_u64() > Some(0), "{row}");
        ensure!(times[0] > Some(0) && times.is_sorted(), "{row}");
    }

    // The chunkserver reports only some seconds after the start.
    wait_until("the usage of the disk", START_LIMIT, || {
        let report = cluster.run("bench --size 16M --time 3s --workload write-iops")?;
        let (rows, usage) = (&report["workloads"], &report["workloads"][0]["usage"]);
        ensure!(rows[0]["name"] == "write-iops" && rows[1].is_null(), "{report}");
        let is_busy = |part: &str| usage[part]["percent"].as_u64() > Some(0);
        ensure!(is_busy("disk") && is_busy("thread"), "{report}");
        Ok(Some(()))
    })?;

    ensure!(volumes(&cluster)? == ["bench"]);
    ensure!(cluster.run("volume info bench")?["segments_allocated"] == 0);
    Ok(())
}

#[test]
fn the_scratch_volume_goes_after_an_interrupt_and_after_a_kill() -> anyhow::Result<()> {
    let cluster = Cluster::start_as(&Shape { lease: "3s", ..Shape::one_disk() })?;
    cluster.run("cluster set trash_time=1d")?;

    let child = start(&cluster)?;
    kill_process(Pid::from_child(&child), Signal::INT)?;
    let ended = child.wait_with_output()?;
    let error = String::from_utf8_lossy(&ended.stderr);
    ensure!(ended.status.code() == Some(1) && error.contains("interrupted"), "{error}");
    ensure!(volumes(&cluster)?.is_empty());

    let mut child = start(&cluster)?;
    child.kill()?;
    child.wait()?;
    wait_until("the volume to go", START_LIMIT, || {
        Ok(volumes(&cluster)?.is_empty().then_some(()))
    })?;
    ensure!(!cluster.run("trash ls")?.to_string().contains("bench-"));
    Ok(())
}

#[test]
fn wrong_values_and_a_volume_that_would_fill_the_pool_are_refused_with_a_remedy()
-> anyhow::Result<()> {
    let shape = Shape { chunkserver_config: "capacity = \"64M\"\n", ..Shape::one_disk() };
    let cluster = Cluster::start_as(&shape)?;

    for (flag, value, code, text) in [
        ("--size", "1M", 2, "at least 16 MiB"),
        ("--time", "0", 2, "between 1s and 3600s"),
        ("--prefix", "a@", 2, "--prefix"),
        ("--pool", "nope", 4, "nope"),
        ("--size", "48M", 1, "half of what is available"),
    ] {
        let ended = cluster.command(&["bench", flag, value])?.output()?;
        let error = String::from_utf8_lossy(&ended.stderr);
        ensure!(ended.status.code() == Some(code) && error.contains(text), "{flag}: {error}");
    }
    ensure!(volumes(&cluster)?.is_empty());
    Ok(())
}

#[test]
fn a_run_counts_what_another_has_still_to_fill() -> anyhow::Result<()> {
    let shape =
        Shape { chunkserver_config: "capacity = \"4G\"\n", lease: "60s", ..Shape::one_disk() };
    let cluster = Cluster::start_as(&shape)?;
    let run = |time| cluster.command(&["bench", "--size", "1536M", "--time", time]);

    let mut first = run("1h")?.stderr(Stdio::null()).spawn()?;
    wait_until("its session", START_LIMIT, || {
        Ok(cluster.run("volume ls")?[0]["session"].is_object().then_some(()))
    })?;
    kill_process(Pid::from_child(&first), Signal::STOP)?;
    let second = run("1s")?.output();
    first.kill()?;
    first.wait()?;

    let error = String::from_utf8(second?.stderr)?;
    ensure!(
        error.contains("half of what is available") && !error.contains("other_runs=0"),
        "{error}"
    );
    Ok(())
}
