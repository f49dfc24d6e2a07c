//! Commands of daily use: one family for exports, schedules for groups, a restore in place.

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};
use spline_harness::cluster::START_LIMIT;
use spline_harness::{Dev, Tool, ensure_contains, tempdir, wait_until};

fn run(dev: &Dev, line: &str) -> Result<Value> {
    dev.spline(&Vec::from_iter(line.split(' '))).with_context(|| line.to_owned())
}

fn refuses(dev: &Dev, line: &str, words: &str) -> Result<()> {
    let ended = dev.command()?.args(line.split(' ')).output()?;
    ensure!(!ended.status.success(), "{line} has succeeded");
    ensure_contains(&String::from_utf8_lossy(&ended.stderr), words)
}

/// Runs commands of qemu-io on a volume or a snapshot.
fn qemu_io(dev: &Dev, volume: &str, commands: &[&str]) -> Result<()> {
    let export = run(dev, &format!("export add {volume} --tcp 127.0.0.1:0"))?;
    let flags = if volume.contains('@') { "-rfraw" } else { "-fraw" };
    let commands = commands.iter().flat_map(|command| ["-c", command]);
    let uri = export["uri"].as_str().context("a URI")?;
    let said = Tool::new("qemu-io").args([flags, uri]).args(commands).run()?;
    ensure!(!said.contains("failed"), "{said}");

    run(dev, &format!("export rm {volume}"))?;
    wait_until("the volume to be closed", START_LIMIT, || {
        let all = run(dev, "volume ls")?;
        let mut all = all.as_array().into_iter().flatten();
        Ok(all.all(|it| it["name"] != volume || it["session"].is_null()).then_some(()))
    })
}

#[test]
fn a_group_is_backed_up_and_a_backup_returns_into_its_volume() -> Result<()> {
    let dir = tempdir()?;
    let (dev, store) = (Dev::start(&dir.path().join("dev"))?, dir.path().join("store"));
    std::fs::create_dir(&store)?;
    wait_until("a worker", START_LIMIT, || Ok(run(&dev, "task ls")?["workers"].get(0).map(drop)))?;
    run(&dev, &format!("backup store create local {}", store.display()))?;

    run(&dev, "backup schedule --label env=prod monthly keep 2")?;
    run(&dev, "volume add vm/a 64M --label env=prod")?;
    wait_until("the new volume to get the group's schedule", START_LIMIT, || {
        Ok((run(&dev, "backup schedule vm/a")?[0]["of_group"] == true).then_some(()))
    })?;
    ensure!(run(&dev, "backup schedule")?.as_array().map(Vec::len) == Some(1));

    qemu_io(&dev, "vm/a", &["write -P 1 0 3M", "write -P 2 40M 4k"])?;
    ensure!(run(&dev, "volume info vm/a")?["last_backup_unix_ms"].is_null());
    let backup = run(&dev, "backup create vm/a")?;
    ensure!(run(&dev, "volume info vm/a")?["last_backup_unix_ms"].is_u64());

    run(&dev, "volume resize vm/a 96M")?;
    let damage = ["write -P 3 1M 4k", "discard 32M 16M", "write -P 4 20M 8k", "write -P 5 90M 4k"];
    qemu_io(&dev, "vm/a", &damage)?;

    let restore =
        format!("backup restore {} vm/a --in-place", backup["id"].as_str().context("an id")?);
    run(&dev, "volume set vm/a protected=true")?;
    refuses(&dev, &restore, "protected")?;
    run(&dev, "volume set vm/a protected=false")?;
    run(&dev, "export start vm/a --force")?;
    refuses(&dev, &restore, "volume is in use")?;
    run(&dev, "export stop vm/a")?;
    qemu_io(&dev, "vm/a", &["read -P 3 1M 4k"])?;

    let restored = run(&dev, &restore)?;
    ensure!(restored["written_bytes"] == 2 << 16, "only what differs is written: {restored}");
    let content = ["read -P 1 0 3M", "read -P 0 3M 37M", "read -P 2 40M 4k", "read -P 0 41M 55M"];
    qemu_io(&dev, "vm/a", &content)?;
    let snapshot = restored["snapshot"].as_str().context("a snapshot")?;
    qemu_io(&dev, snapshot, &["read -P 3 1M 4k", "read -P 5 90M 4k"])?;
    ensure!(restored["volume"]["overwrite"].is_null(), "{restored}");

    run(&dev, "volume add small 8M")?;
    let into_other = restore.replace("vm/a", "small");
    refuses(&dev, &into_other, "vm/a with 64 MiB, and would overwrite small with 8 MiB")?;
    ensure!(run(&dev, &format!("{into_other} --yes"))?["volume"]["size_bytes"] == 64 << 20);
    qemu_io(&dev, "small", &["read -P 1 0 3M", "read -P 0 3M 37M", "read -P 2 40M 4k"])?;

    run(&dev, "backup schedule --label env=prod off")?;
    ensure!(run(&dev, "backup schedule")? == json!([]));

    refuses(&dev, "fs rm vm/a --yes", "vm/a")?;
    run(&dev, "fs add files 1G")?;
    ensure!(run(&dev, "fs resize files +1G")?["size_bytes"] == 2_u64 << 30);
    refuses(&dev, &restore.replace("vm/a", "files"), "under a new name")?;
    run(&dev, "fs rm files --yes").map(drop)
}
