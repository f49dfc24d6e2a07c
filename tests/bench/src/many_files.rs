//! The start and the memory of a file server with millions of files, a huge directory, and the
//! count of a quota.
//!
//! Called by `main`. Needs root.

use crate::builds::Build;
use crate::kernel_counters::of_status;
use crate::report;
use anyhow::{Context, ensure};
use spline_fault::file_client::{FileClient, new_inode};
use spline_fileclient::Call;
use spline_files::{Change, FileType, Ino};
use spline_harness::{Cluster, Mount, MountProcess, Process};
use std::fs;
use std::time::{Duration, Instant};

/// Of each directory but the large one.
const DIRECTORY_FILES: u64 = 10_000;
/// Creates that are under way at once.
const DEPTH: u64 = 512;
const PRINT_EVERY: u64 = 500_000;
/// The directory that has all others.
const TOP: &str = "top";
/// Time between two looks at the quota.
const LOOK_EVERY: Duration = Duration::from_millis(500);

/// Makes so many files, a tenth of them in one directory. Returns a section of the report.
///
/// # Errors
/// If a server does not start, or a call fails.
pub fn section(build: &Build, files: u64, rounds: usize) -> anyhow::Result<String> {
    let cluster = build.start()?;
    let mut server = cluster.start_file_server()?.process;
    cluster.spline(&["fs", "create", "bench", "100G"])?;
    let mut client = FileClient::mount(cluster.mds_address(), "bench")?;

    let top = fill(&mut client, Ino::ROOT, TOP, 0)?;
    let (large, begun) = (files / 10, Instant::now());
    fill(&mut client, top, "large", large)?;
    for made in (large..files).step_by(DIRECTORY_FILES as usize) {
        if made % PRINT_EVERY < DIRECTORY_FILES {
            eprintln!("files={made} time={:.0?} peak={} MiB", begun.elapsed(), peak_mib(&server)?);
        }
        fill(&mut client, top, &made.to_string(), DIRECTORY_FILES.min(files - made))?;
    }
    let (rate, peak) = (files as f64 / begun.elapsed().as_secs_f64(), peak_mib(&server)?);

    let mut starts = Vec::new();
    for round in 0..rounds {
        // So that the journal is not empty.
        fill(&mut client, top, &format!("before{round}"), DIRECTORY_FILES)?;
        let begun = Instant::now();
        server.restart()?;
        fill(&mut client, top, &format!("after{round}"), 0)?;
        starts.push(begun.elapsed().as_secs_f64());
    }
    let row = format!(
        "| {files} | {rate:.0} | {peak} MiB | {:.2} s | {:.2} s |",
        report::median(&starts),
        report::percentile(&starts, 1.0)
    );
    eprintln!("{row}");

    let mount = Mount::new(&cluster, "bench", "a", &[])?;
    client.unmount()?;
    let listing = listing(&mount, &server, large)?;
    server.restart()?;
    let quota = quota(&cluster, &mount)?;
    Ok(format!(
        "\n## Many files\n\n\
         A client without FUSE keeps {DEPTH} creates of empty files under way. Their names come in \
         ascending order.\n\n\
         | files | creates/s | server's peak memory | kill -9 to the first answer, median | worst |\n\
         |---:|---:|---:|---:|---:|\n{row}\n\n\
         Then a mount lists one directory from the restarted server.\n\n{listing}\n\
         After another restart all these files get a quota, while the mount adds more.\n\n{quota}"
    ))
}

/// Makes a directory with so many files.
fn fill(client: &mut FileClient, parent: Ino, name: &str, files: u64) -> anyhow::Result<Ino> {
    let call = |create| Call::Change { handle: None, change: Change::Create(create) };
    let directory = client.create(call(new_inode(parent, name, FileType::Directory)))?;

    for number in 0..files {
        if number >= DEPTH {
            client.receive()?;
        }
        client.send(call(new_inode(directory, &format!("file{number:08}"), FileType::Regular)))?;
    }
    (0..files.min(DEPTH)).try_for_each(|_| client.receive().map(drop))?;
    Ok(directory)
}

fn quota(cluster: &Cluster, mount: &Mount) -> anyhow::Result<String> {
    let directory = mount.path().join(TOP).join("large");
    // It returns when the mount has found the new server.
    fs::File::create(directory.join("first"))?;

    let (begun, mut creates, mut longest) = (Instant::now(), 0_u64, Duration::ZERO);
    let mut quota = cluster.run(&format!("fs quota bench /{TOP} --size 50G --no-wait"))?;
    while quota["counting"] == true {
        let looked_at = Instant::now();
        while looked_at.elapsed() < LOOK_EVERY {
            let called_at = Instant::now();
            fs::File::create(directory.join(format!("added{creates}")))?;
            (creates, longest) = (creates + 1, longest.max(called_at.elapsed()));
        }
        quota = cluster.run(&format!("fs quota bench /{TOP}"))?;
    }

    let seconds = begun.elapsed().as_secs_f64();
    Ok(format!(
        "| counted files | in force after | creates/s meanwhile | longest create |\n\
         |---:|---:|---:|---:|\n| {} | {seconds:.1} s | {:.0} | {:.2} s |\n",
        quota["files"],
        creates as f64 / seconds,
        longest.as_secs_f64()
    ))
}

fn listing(mount: &Mount, server: &Process, files: u64) -> anyhow::Result<String> {
    const ROWS: u64 = 5;
    let mut text =
        "| names so far | time | server's peak memory | client's |\n|---:|---:|---:|---:|\n"
            .to_owned();

    let (client, begun, mut names) = (mount.pid(MountProcess::Client)?, Instant::now(), 0);
    for entry in fs::read_dir(mount.path().join(TOP).join("large"))? {
        entry?;
        names += 1;
        if names == 1 || names % (files / ROWS) == 0 {
            let (server, client) = (peak_mib(server)?, of_status(client, "VmHWM")? >> 10);
            let seconds = begun.elapsed().as_secs_f64();
            text += &format!("| {names} | {seconds:.1} s | {server} MiB | {client} MiB |\n");
        }
    }
    ensure!(names == files, "names={names} files={files}");
    Ok(text)
}

fn peak_mib(server: &Process) -> anyhow::Result<u64> {
    Ok(of_status(server.id().context("the server has ended")?, "VmHWM")? >> 10)
}
