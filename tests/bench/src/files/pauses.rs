//! How long calls wait when a client, a file server or its host dies.

use crate::builds::Build;
use crate::report;
use anyhow::Context;
use rustix::process::Signal;
use spline_harness::cluster::START_LIMIT;
use spline_harness::{Mount, MountProcess};
use std::fs::{self, File};
use std::io::{self, Write};
use std::path::Path;
use std::sync::mpsc;
use std::time::{Duration, Instant};

/// Files that are written before a fault, and after it.
const FILES: usize = 200;

pub(super) fn table(build: &Build, rounds: usize) -> anyhow::Result<String> {
    let cluster = build.start()?;
    let mut server = cluster.start_file_server()?.process;
    cluster.spline(&["fs", "create", "bench", "10G"])?;
    let mount = Mount::new(&cluster, "bench", "a", &[])?;
    let _second = Mount::new(&cluster, "bench", "b", &[])?;

    let mut text =
        "\nA process writes and syncs small files on one of two mounts. A dead host is a \
        suspended file server, whose connections stay open; another takes over.\n\n\
        | fault | longest time for a file, median | worst |\n|---|---:|---:|\n"
            .to_owned();
    let mut row = |name: &str, fault: &mut dyn FnMut() -> anyhow::Result<()>| {
        let mut pauses = Vec::new();
        for _ in 0..rounds {
            let seconds = pause(mount.path(), fault)?.as_secs_f64();
            eprintln!("{name}: {seconds:.2} s");
            pauses.push(seconds);
        }
        let (median, worst) = (report::median(&pauses), report::percentile(&pauses, 1.0));
        text += &format!("| {name} | {median:.2} s | {worst:.2} s |\n");
        anyhow::Ok(())
    };

    row("kill -9 of the client", &mut || mount.replace(MountProcess::Client, Signal::KILL))?;
    row("kill -9 of the file server, started again at once", &mut || server.restart())?;
    let mut suspended = Vec::new();
    row("dead host", &mut || {
        let next = cluster.start_file_server()?.process;
        server.stop()?;
        suspended.push(std::mem::replace(&mut server, next));
        Ok(())
    })?;
    Ok(text)
}

fn pause(dir: &Path, fault: &mut dyn FnMut() -> anyhow::Result<()>) -> anyhow::Result<Duration> {
    let (path, (sender, times)) = (dir.join("file"), mpsc::channel());
    let writer = std::thread::spawn(move || while sender.send(write_file(&path)).is_ok() {});
    let next = |_| times.recv_timeout(START_LIMIT).map_err(io::Error::other).flatten();

    (0..FILES).map(next).try_for_each(|time| time.map(drop))?;
    fault()?;
    let around: io::Result<Vec<_>> = times.try_iter().chain((0..FILES).map(next)).collect();
    let longest = around?.into_iter().max().unwrap_or_default();

    drop(times);
    writer.join().ok().context("the writer has panicked")?;
    Ok(longest)
}

fn write_file(path: &Path) -> io::Result<Duration> {
    let begun = Instant::now();
    let mut file = File::create_new(path)?;
    file.write_all(b"data")?;
    file.sync_all()?;
    drop(file);
    fs::remove_file(path)?;
    Ok(begun.elapsed())
}
