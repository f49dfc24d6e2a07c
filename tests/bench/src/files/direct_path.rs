//! Large data through a mount, beside an NBD export of the same cluster.

use super::Run;
use super::workloads::fio_bandwidth;
use crate::builds::Build;
use crate::report;
use spline_harness::{Mount, metrics};
use std::time::Duration;

/// About as many requests as a mount has under way for one process.
const NBD_DEPTH: u32 = 16;
/// Mounts report their direct reads with their heartbeats.
const REPORT_TIME: Duration = Duration::from_secs(3);

#[derive(Default)]
struct Bandwidths {
    mount: Vec<f64>,
    nbd: Vec<f64>,
}

pub(super) fn table(build: &Build, run: &Run) -> anyhow::Result<String> {
    let cluster = build.start()?;
    let server = cluster.start_file_server()?;
    cluster.spline(&["fs", "create", "bench", "100G"])?;
    let mount = |host| Mount::new(&cluster, "bench", host, &[]);
    let mounts = [mount("a")?, mount("b")?];

    let mut rows = ["write", "read"].map(|direction| (direction, Bandwidths::default()));
    for round in 0..run.rounds {
        let name = format!("large{round}");
        let export = cluster.serve(&name, &format!("{}M", run.large_mib()))?;
        let nbd = format!("--ioengine=nbd --uri={} --iodepth={NBD_DEPTH}", export.uri());

        for ((direction, figures), mount) in rows.iter_mut().zip(&mounts) {
            let file = format!("--filename={name}");
            figures.mount.push(fio_bandwidth(mount.path(), direction, &file, run)?);
            figures.nbd.push(fio_bandwidth(cluster.dir(), direction, &nbd, run)?);
        }
    }

    let mut text = format!(
        "\nOne process writes a new file of {} MiB, and a second mount reads it. fio does the same \
         with a new volume of the same cluster over NBD, at a depth of {NBD_DEPTH}.\n\n\
         | 1 MiB requests | mount, MiB/s | NBD, MiB/s | mount / NBD | passes the file server |\n\
         |---|---:|---:|---:|---:|\n",
        run.large_mib()
    );
    std::thread::sleep(REPORT_TIME);
    let all_bytes = (run.rounds as u64 * (run.large_mib() << 20)) as f64;
    for ((direction, Bandwidths { mount, nbd }), counter) in rows.iter().zip(["written", "read"]) {
        let series = format!("spline_fileserver_direct_{counter}_bytes_total");
        let passed = (all_bytes - metrics::sum(server.metrics, &series)?).max(0.0);
        text += &format!(
            "| {direction} | {:.0} | {:.0} | {:.2} | {:.1} % |\n",
            report::median(mount),
            report::median(nbd),
            report::each(mount, nbd, |mount, nbd| mount / nbd),
            100.0 * passed / all_bytes
        );
    }
    Ok(text)
}
