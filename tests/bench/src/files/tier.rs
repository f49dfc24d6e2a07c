//! A file system with a tier in S3, beside one without a tier, and beside a plain download.

use super::Run;
use super::workloads::{fio_bandwidth, unpack_in};
use crate::builds::Build;
use crate::report;
use anyhow::ensure;
use spline_harness::s3::{self, ACCESS_KEY, BUCKET, Proxy, SECRET_KEY, Server};
use spline_harness::{Cluster, FileServer, Mount, Tool, metrics, wait_calmly};
use std::time::{Duration, Instant};

/// Of each request to the store.
const DELAY: Duration = Duration::from_millis(30);
const PARALLEL_DOWNLOADS: u32 = 16;
const COLD_LIMIT: Duration = Duration::from_secs(300);
/// The tiers under which `tar x` runs.
const TIERS: [(&str, Option<&str>); 3] =
    [("no tier", None), ("`--after 7d`, the default", Some("7d")), ("`--after 0`", Some("0"))];

struct Bench {
    server: FileServer,
    cluster: Cluster,
    proxy: Proxy,
}

pub(super) fn table(build: &Build, run: &Run) -> anyhow::Result<String> {
    let (store, cluster, keys) = (Server::start()?, build.start()?, s3::keys("cold", SECRET_KEY));
    let (proxy, _worker) = (Proxy::start(store.address)?, cluster.start_worker(&keys)?);
    let (url, endpoint) = (format!("s3://{BUCKET}/cold"), format!("http://{}", proxy.address));
    wait_calmly("a worker to test the store", COLD_LIMIT, || {
        cluster.spline(&["backup", "store", "add", "cold", &url, "--endpoint", &endpoint]).map(Some)
    })?;
    proxy.delay(DELAY);

    let mut bench = Bench { server: cluster.start_file_server_with("", &keys)?, cluster, proxy };
    Ok(bench.small_files(run)? + &bench.cold_reads(run)?)
}

impl Bench {
    fn mount_new(&self, name: &str, after: Option<&str>) -> anyhow::Result<Mount> {
        self.cluster.spline(&["fs", "create", name, "20G"])?;
        if let Some(after) = after {
            self.cluster.spline(&["fs", "tier", name, "--after", after])?;
        }
        Mount::new(&self.cluster, name, "a", &[])
    }

    fn wait_until_cold(&self, name: &str) -> anyhow::Result<()> {
        wait_calmly("all data to be cold", COLD_LIMIT, || {
            let info = self.cluster.spline(&["fs", "info", name])?;
            Ok((info["tier"]["usage"]["hot_bytes"] == 0).then_some(()))
        })
    }

    fn uploads(&self) -> anyhow::Result<f64> {
        metrics::sum(self.server.metrics, "spline_fileserver_tier_uploads_total")
    }

    fn small_files(&self, run: &Run) -> anyhow::Result<String> {
        let (mut rates, mut uploads) =
            (vec![Vec::new(); TIERS.len()], vec![Vec::new(); TIERS.len()]);
        for (turn, at) in report::turns(run.rounds, TIERS.len()).enumerate() {
            let (name, after, before) = (format!("small{turn}"), TIERS[at].1, self.uploads()?);
            let mount = self.mount_new(&name, after)?;
            rates[at].push(unpack_in(mount.path(), run)?);

            // So all upload in the end, and none does in another's turn.
            self.cluster.spline(&["fs", "tier", &name, "--after", "0"])?;
            self.wait_until_cold(&name)?;
            uploads[at].push(self.uploads()? - before);
            mount.unmount()?;
        }

        let mut text = format!(
            "\nThe store of a tier is radosgw on the same disk, with {} ms of delay for each \
             request. `tar x` unpacks {} small files. Uploads are counted until all are cold.\n\n\
             | `tar x` | files/s | / no tier | uploads |\n|---|---:|---:|---:|\n",
            DELAY.as_millis(),
            run.files
        );
        for (at, (name, _)) in TIERS.iter().enumerate() {
            let ratio = report::each(&rates[at], &rates[0], |a, b| a / b);
            let [rate, uploads] = [&rates[at], &uploads[at]].map(|it| report::median(it));
            text += &format!("| {name} | {rate:.0} | {ratio:.2} | {uploads:.0} |\n");
        }
        Ok(text)
    }

    fn cold_reads(&mut self, run: &Run) -> anyhow::Result<String> {
        let (mut reads, mut downloads) = (Vec::new(), Vec::new());
        for round in 0..run.rounds {
            let name = format!("large{round}");
            let writer = self.mount_new(&name, None)?;
            fio_bandwidth(writer.path(), "write", "--filename=large", run)?;
            let tier = self.cluster.spline(&["fs", "tier", &name, "--after", "0"])?;
            self.wait_until_cold(&name)?;
            self.cluster.spline(&["fs", "tier", &name, "--after", "7d"])?;
            writer.unmount()?;

            downloads
                .push(self.download(tier["tier"]["folder"].as_str().unwrap_or_default(), run)?);
            let reader = Mount::new(&self.cluster, &name, "b", &[])?;
            reads.push(fio_bandwidth(reader.path(), "read", "--filename=large", run)?);
            reader.unmount()?;
        }

        Ok(format!(
            "\nOne process reads a cold file of {} MiB. curl downloads its objects, \
             {PARALLEL_DOWNLOADS} at once, and keeps nothing.\n\n\
             | cold read, MiB/s | download, MiB/s | read / download |\n|---:|---:|---:|\n\
             | {:.0} | {:.0} | {:.2} |\n",
            run.large_mib(),
            report::median(&reads),
            report::median(&downloads),
            report::each(&reads, &downloads, |a, b| a / b)
        ))
    }

    /// In MiB/s.
    fn download(&self, folder: &str, run: &Run) -> anyhow::Result<f64> {
        let paths = self.proxy.paths(&format!("{folder}/"));
        ensure!(paths.len() > 1, "the store has no objects: folder={folder}");
        let flags = format!(
            "-sf --noproxy * -Z --parallel-immediate --parallel-max {PARALLEL_DOWNLOADS} \
             --aws-sigv4 aws:amz:us-east-1:s3 --user {ACCESS_KEY}:{SECRET_KEY} \
             -H x-amz-content-sha256:UNSIGNED-PAYLOAD"
        );
        let targets =
            paths.iter().map(|path| format!("-o /dev/null http://{}{path}", self.proxy.address));
        let targets = Vec::from_iter(targets).join(" ");

        let begun = Instant::now();
        Tool::new("curl").args(flags.split(' ').chain(targets.split(' '))).run()?;
        Ok(run.large_mib() as f64 / begun.elapsed().as_secs_f64())
    }
}
