//! `spline volume save` and `load` with raw images. qemu-img judges the content, through an export.

mod containers;
mod diffs;

use anyhow::{Context, ensure};
use rustix::process::{Pid, Signal, kill_process};
use serde_json::{Value, json};
use spline_fault::shell::{Shell, ensure_refusal};
use spline_fault::volume_io;
use spline_fault::workload::RECOVERY_LIMIT;
use spline_harness::wait_until;
use std::io::{Read, Write};
use std::os::unix::fs::MetadataExt;
use std::process::{Child, Output, Stdio};

/// Compares a volume or a snapshot with a file. The shorter one counts as followed by zeros.
fn compare(sh: &Shell, name: &str, file: &str) -> anyhow::Result<()> {
    let export = sh.0.export(name, true)?;
    sh.script(&format!("qemu-img compare -f raw -F raw {file} '{}'", export.uri()))?;
    volume_io::close(&sh.0, export)
}

/// Starts a command that gets this input, and then waits for more.
fn begin(sh: &Shell, line: &str, input: &[u8]) -> anyhow::Result<Child> {
    let mut child = sh
        .command(line)?
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()?;
    child.stdin.as_mut().context("a pipe")?.write_all(input)?;
    Ok(child)
}

/// Ends a command by a signal alone: its pipes stay as they are.
fn end(mut child: Child, signal: Signal) -> anyhow::Result<Output> {
    let _open = (child.stdin.take(), child.stdout.take());
    kill_process(Pid::from_child(&child), signal)?;
    wait_until("the command to end", RECOVERY_LIMIT, || Ok(child.try_wait()?))?;
    Ok(child.wait_with_output()?)
}

#[test]
fn raw_images_come_back_as_they_were() -> anyhow::Result<()> {
    let sh = Shell(volume_io::start()?);
    // Data across the border of two chunks, written zeros, holes, and an odd end.
    sh.script(
        "truncate -s 15M in; { head -c 2M /dev/urandom; head -c 3M /dev/zero; } >> in; truncate \
         -s 36M in; printf end >> in",
    )?;
    [files, pipes, large_and_sparse, refusals, containers::loads, containers::saves, habits]
        .iter()
        .try_for_each(|step| step(&sh))
}

fn files(sh: &Shell) -> anyhow::Result<()> {
    let loaded = sh.json("volume load in vm1")?;
    let found = json!([
        loaded["existed"],
        loaded["format"],
        loaded["written_bytes"],
        loaded["volume"]["size_bytes"]
    ]);
    assert_eq!(found, json!([false, "raw", (2 << 20) + 3, (36 << 20) + 512]));
    compare(sh, "vm1", "in")?;

    assert_eq!(sh.json("volume load in vm1")?["existed"], true);
    for change in [
        "printf x >> other",
        "truncate -s 37M other",
        "fallocate -p -o 15M -l 1M other",
        "fallocate -p -o 36M -l 3 other",
    ] {
        sh.script(&format!("cp in other; {change}"))?;
        sh.refuses("volume load other vm1", 3, "vm1 exists").context(change)?;
    }

    sh.json("snap create vm1@a")?;
    let export = sh.0.export("vm1", false)?;
    export.connect()?.write(0, b"guest")?;
    assert_eq!(sh.json("volume save vm1 out")?["data_bytes"], (2 << 20) + 4096 + 512);
    volume_io::close(&sh.0, export)?;

    sh.refuses("volume save vm1@a out", 3, "--overwrite")?;
    sh.refuses("volume save vm1@x out --overwrite", 4, "vm1@x")?;
    compare(sh, "vm1", "out")?;

    sh.script("spline volume save vm1@a out --overwrite; qemu-img compare -f raw -F raw in out")?;
    let file = sh.0.dir().join("out").metadata()?;
    ensure!(
        file.len() == (36 << 20) + 512 && file.blocks() * 512 < 3 << 20 && file.mode() & 0o77 == 0,
        "{file:?}"
    );
    sh.script("spline clone vm1@a clone; spline volume save clone - | cmp - out")?;
    assert_eq!(sh.names("snap ls")?, "a");
    Ok(())
}

fn pipes(sh: &Shell) -> anyhow::Result<()> {
    sh.script("spline volume save vm1@a /dev/stdout | spline volume load - vm2 --block-size 4096")?;
    assert_eq!(sh.json("volume info vm2")?["size_bytes"], (36 << 20) + 4096);
    compare(sh, "vm2", "in")?;
    assert_eq!(
        sh.script("head -c 5M /dev/zero | spline volume load - zeros")?,
        "loaded zeros: 5 MiB, 0 B written\n"
    );
    let said = sh.script("echo tiny | spline volume load - tiny --progress 2>&1")?;
    ensure!(
        ["loading tiny: ", "ends with zeros", "1 MiB, 5 B"].iter().all(|part| said.contains(part)),
        "{said}"
    );
    let said = sh.script("spline volume save vm1@a /dev/null --progress --json 2>&1")?;
    let first: Value = serde_json::from_str(said.lines().next().context("a line")?)?;
    assert_eq!(first, json!({ "progress": "saving vm1@a", "done": 0, "total": (4 << 20) + 512 }));
    ensure!(
        sh.script("spline volume save vm1@a - | true").is_err(),
        "a closed pipe went unnoticed"
    );
    Ok(())
}

/// Would take hours if holes were read.
fn large_and_sparse(sh: &Shell) -> anyhow::Result<()> {
    sh.script("truncate -s 700G large; echo far >> large; truncate -s 1T large")?;
    assert_eq!(sh.json("volume load large large")?["volume"]["segments_allocated"], 1);
    sh.script(
        "spline volume save large back; qemu-img compare -f raw -F raw large back; rm large back",
    )
    .map(drop)
}

fn refusals(sh: &Shell) -> anyhow::Result<()> {
    let before = sh.names("volume ls")?;
    for format in ["qed", "vmdk", "vdi", "vpc", "vhdx", "qcow2"] {
        sh.script(&format!("qemu-img create -f {format} image 1M"))?;
        sh.refuses(
            "volume load image new",
            1,
            &format!("qemu-img convert -f {format} -O raw image"),
        )?;
    }

    sh.script("gzip -k image; touch empty")?;
    for (line, status, words) in [
        ("load image.gz new", 1, "gzip -dc image.gz |"),
        ("load empty new", 1, "is empty"),
        ("load missing new", 4, "missing"),
        ("load . new", 1, "directory"),
        ("load in new --format rbd-diff", 1, "not a diff"),
        ("load in new --expect-size 1M", 1, "--expect-size"),
        ("save vm1@a .", 2, "directory"),
        ("save vm1@a missing/out", 1, "missing/out"),
        ("save vm1 new --from a --format raw", 2, "--from"),
        ("save vm1@a new --from a", 2, "older"),
        ("save vm1@a new --from x", 4, "vm1@x"),
    ] {
        sh.refuses(&format!("volume {line}"), status, words)?;
    }

    for size in ["4", "6"] {
        let child = begin(sh, &format!("volume load - new --expect-size {size}"), b"12345")?;
        ensure_refusal(&child.wait_with_output()?, 1, "--expect-size")?;
    }

    assert_eq!(sh.names("volume ls")?, before);
    sh.script("test ! -e new; test ! -e *.partial; spline volume load image new --format raw")?;
    compare(sh, "new", "image")
}

/// What people type because other tools take it.
fn habits(sh: &Shell) -> anyhow::Result<()> {
    let said = sh.script(
        "spline volume create pool/a --size 2M 2>&1; spline volume create pool/b 1M 2>&1",
    )?;
    assert_eq!(said.matches("--pool chooses a pool").count(), 1, "{said}");
    sh.json("snap create pool/a@x")?;
    assert_eq!(sh.json("volume resize pool/a +3M")?["size_bytes"], 5 << 20);
    sh.refuses("volume resize pool/a -1M", 2, "can not shrink")?;
    sh.refuses("volume resize pool/a +15E", 1, "64 TiB")?;
    for _ in 0..2 {
        assert_eq!(sh.json("clone pool/a@x larger --size +4M")?["volume"]["size_bytes"], 6 << 20);
    }
    ensure!(sh.json("status")?["chunkservers"].is_array());
    assert_eq!(sh.script("spline version")?, sh.script("spline --version")?);

    let said = sh.script(
        "printf 'a?\\n# b\\nc /dev/sda\\n' > tab; spline nbd map-all --tab tab 2>&1 || echo $?",
    )?;
    ensure!(
        said.contains("line 1") && said.contains("line 3") && said.ends_with("\n1\n"),
        "{said}"
    );
    Ok(())
}

#[test]
fn interrupted_commands_leave_nothing() -> anyhow::Result<()> {
    let sh = Shell(volume_io::start()?);
    sh.script("echo data | spline volume load - vm1")?;

    for signal in [Signal::INT, Signal::KILL] {
        let load = begin(&sh, "volume load - half", &vec![7; 2 << 20])?;
        sh.until("volume ls", |all| all[0]["name"] != "vm1" && all[0]["segments_allocated"] == 1)?;
        ensure!(sh.names("volume ls")?.starts_with("loading-"));
        let mut save = begin(&sh, "volume save vm1 -", &[])?;
        save.stdout.as_mut().context("a pipe")?.read_exact(&mut [0])?;
        let ended = [end(load, signal)?, end(save, signal)?];
        if signal == Signal::INT {
            ended.iter().try_for_each(|output| ensure_refusal(output, 1, "interrupted"))?;
            assert_eq!(sh.names("volume ls")?, "vm1");
        }
    }
    sh.until("volume ls", |all| all[0]["name"] == "vm1")?;
    sh.until("snap ls --all", |all| *all == json!([]))?;

    // Without chunkservers a save waits.
    sh.0.chunkservers.iter().try_for_each(|it| it.stop())?;
    sh.script("echo old > out")?;
    let save = begin(&sh, "volume save vm1 out --overwrite", &[])?;
    let waits = sh.until("snap ls --all", |all| all[0]["hidden"] == true);
    ensure_refusal(&end(save, Signal::TERM)?, 1, "no file was written").and(waits)?;
    assert_eq!(sh.script("test ! -e *.partial; cat out")?, "old\n");
    Ok(())
}

mod system {
    use super::*;

    #[test]
    fn block_devices_are_saved_to_and_loaded_from() -> anyhow::Result<()> {
        let sh = &Shell(volume_io::start()?);
        sh.script(
            "echo tiny | spline volume load - tiny; spline volume create vm1 36M; spline snap \
             create vm1@a",
        )?;
        sh.script("head -c 2M /dev/urandom > disk; cp disk before")?;
        let device = sh.script("losetup --find --show disk")?;
        // While it is open, the kernel only notes that it is to be detached.
        let (device, _open) = (device.trim(), std::fs::File::open(device.trim())?);
        sh.script(&format!("losetup --detach {device}"))?;
        sh.refuses(&format!("volume save tiny {device}"), 3, "--overwrite")?;
        sh.refuses(&format!("volume save vm1@a {device} --overwrite"), 1, "too small")?;
        sh.json(&format!("volume load {device} device"))?;
        compare(sh, "device", "before")?;
        sh.script(&format!(
            "spline volume save tiny {device} --overwrite; cmp -i 1M disk before; head -c 1M disk \
             > start"
        ))?;
        compare(sh, "tiny", "start")
    }
}
