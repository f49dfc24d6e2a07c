//! A chunkserver that reaches its limit on open files: it does not count as full, logs the reason,
//! and continues when it may open more.

use anyhow::ensure;
use rustix::process::{Pid, Resource, Rlimit, getrlimit, prlimit};
use spline_fault::eventually;
use spline_fault::workload::RECOVERY_LIMIT;
use spline_harness::nbd::Connection;
use spline_harness::{Cluster, Process, wait_until};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

const MIB: u64 = 1 << 20;
/// Size of the volume.
const VOLUME: u64 = 1024;
/// Written before the limit is set, so that the servers have made what they need for each volume.
const BEFORE: u64 = 16;
/// Written after the servers may open files again.
const AFTER: u64 = 16;

/// Sets how many files a process may have open: `Some` of those that it has, or as many as before.
fn limit(process: &Process, is_limited: bool) {
    let id = process.id().expect("runs");
    let open = std::fs::read_dir(format!("/proc/{id}/fd")).expect("lists").count() as u64;
    let maximum = getrlimit(Resource::Nofile).maximum;
    let current = if is_limited { Some(open) } else { maximum };
    prlimit(Pid::from_raw(id as i32), Resource::Nofile, Rlimit { current, maximum })
        .expect("takes the limit");
}

fn data(number: u64) -> Vec<u8> {
    vec![number as u8 % 250 + 1; MIB as usize]
}

/// Limits the open files while data is written that needs new space, until a server names the lack.
fn lacks_files(cluster: &Cluster, written: &AtomicU64) -> anyhow::Result<()> {
    let wait_for = |count: u64| {
        let is_written = || Ok((written.load(Ordering::Relaxed) >= count).then_some(()));
        wait_until("more writes", RECOVERY_LIMIT, is_written)
    };
    wait_for(BEFORE)?;
    cluster.chunkservers.iter().for_each(|server| limit(server, true));
    eventually("the lack to be named", || {
        let mut said = String::new();
        for server in &cluster.chunkservers {
            said += &server.log()?;
        }
        ensure!(!said.contains("disk space"), "{said}");
        Ok(said.contains("raise the limit of open files"))
    })?;
    ensure!(cluster.status()?.servers.iter().all(|server| !server.full), "none is full");
    cluster.chunkservers.iter().for_each(|server| limit(server, false));
    wait_for(written.load(Ordering::Relaxed) + AFTER)
}

#[test]
fn a_chunkserver_without_file_descriptors_goes_on() {
    let mut cluster = Cluster::start().expect("cluster");
    let export = cluster.serve("disk", "1G").expect("export");

    let (written, stop) = (AtomicU64::new(0), AtomicBool::new(false));
    std::thread::scope(|scope| {
        scope.spawn(|| {
            let mut client =
                Connection::open(&export.socket, "disk", 2 * RECOVERY_LIMIT).expect("connects");
            while !stop.load(Ordering::Relaxed) {
                let number = written.load(Ordering::Relaxed);
                let (mib, data) = (number % VOLUME, data(number % VOLUME));
                client.write(mib * MIB, &data).expect("it is not full");
                written.store(number + 1, Ordering::Relaxed);
            }
        });
        let went_on = lacks_files(&cluster, &written);
        stop.store(true, Ordering::Relaxed);
        went_on.expect("goes on");
    });

    let mut client = export.connect().expect("connects");
    for mib in 0..written.into_inner().min(VOLUME) {
        let read = client.read(mib * MIB, MIB as u32).expect("reads");
        assert!(read == data(mib), "mib={mib}");
    }
    cluster.chunkservers.iter_mut().for_each(|server| server.assert_running().expect("runs on"));
}
