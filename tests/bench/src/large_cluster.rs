//! A real metadata server at the limits of a cluster: for each simulated chunkserver 100 copysets,
//! and 1000 volumes of 10 GiB.
//!
//! Called by `main`. Parts: `tables` makes the data directory, `chunkservers` sends the heartbeats,
//! `api` measures the HTTP API.

mod api;
mod chunkservers;
mod tables;

use crate::cpu;
use crate::idle_server::Memory;
use crate::opener::Opener;
use crate::report::{median, percentile};
use anyhow::{Context, ensure};
use chunkservers::Chunkservers;
use spline_harness::cluster::{START_LIMIT, configured};
use spline_harness::{Process, binaries, metrics, ports, tool, wait_until};
use std::io::{BufRead, BufReader};
use std::net::SocketAddr;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

/// Allocations whose time is taken.
const ALLOCATIONS: usize = 500;
/// Tenants for each chunkserver.
const TENANTS: u32 = 10;

/// Figures, each with its name and unit.
type Rows = Vec<(&'static str, f64)>;

/// Measures a cluster of so many chunkservers. Heartbeats are `watched` in each round. Returns a
/// section of the report.
///
/// # Errors
/// If the server does not start, refuses a call, or lists other volumes than it has.
pub fn table(servers: u32, rounds: u32, watched: Duration) -> anyhow::Result<String> {
    ensure!(
        (1..=100).contains(&servers) && servers.is_multiple_of(tables::ZONES),
        "--chunkservers must be 5, 10, … 100: value={servers}"
    );
    let dir = spline_harness::tempdir()?;
    let addresses = ports::free(servers as usize)?;

    tables::write(&dir.path().join("bare"), &addresses, 0, 0)?;
    let bare = Server::start(dir.path(), "bare")?.memory_mb()?;

    let state = tables::write(&dir.path().join("mds"), &addresses, 10, 0)?;
    let (copysets, volumes) = (state.copyset_count(), state.volume_count());
    let mut server = Server::start(dir.path(), "mds")?;
    let segments = server.memory_mb()? - bare;

    let fleet = Chunkservers::start(&state, &server.address)?;
    wait_for_usage(&fleet, copysets)?;
    tool::run(&mut server.spline(&["volume", "resize", &tables::name(0), "64T"])?)?;
    let mut opener = Opener::new(vec![server.address.clone()], &tables::name(0))?;

    let mut all: Vec<Rows> = Vec::new();
    for _ in 0..rounds {
        let parts = [
            server.restart(&fleet, &mut opener, copysets)?,
            server.heartbeats(&fleet, watched)?,
            vec![("memory, MB", server.memory_mb()?), ("of it for segments, MB", segments)],
            allocations(&mut opener)?,
            server.listing(volumes)?,
            server.space_and_labels(volumes)?,
            api::measure(&server, dir.path(), watched)?,
            server.backup(dir.path())?,
            server.while_degraded(&fleet, volumes, watched)?,
        ];
        all.push(parts.concat());
    }

    let title = format!("{servers} chunkservers, {copysets} copysets, {volumes} volumes");
    Ok(format!("\n## A large cluster\n\n{}", summary(&title, &all)))
}

/// Measures the lists of a cluster with ten tenants for each chunkserver. Returns a table.
///
/// # Errors
/// As [`table`].
pub(crate) fn with_tenants(servers: u32, rounds: usize) -> anyhow::Result<String> {
    let (dir, tenants) = (spline_harness::tempdir()?, servers * TENANTS);
    let state =
        tables::write(&dir.path().join("mds"), &ports::free(servers as usize)?, 10, tenants)?;
    let server = Server::start(dir.path(), "mds")?;
    let fleet = Chunkservers::start(&state, &server.address)?;
    wait_for_usage(&fleet, state.copyset_count())?;

    let token = tool::run(
        &mut server.spline(&["token", "add", "t", "--role", "viewer", "--tenant", "t7"])?,
    )?;
    let timed = |token: &str, list: &str, lines: usize| {
        let (mut command, begun) = (server.spline(&[list, "ls"])?, Instant::now());
        let listed = tool::run(command.env("SPLINE_TOKEN", token))?;
        ensure!(listed.lines().filter(|it| it.starts_with('t')).count() >= lines, "{listed}");
        Ok(ms_since(begun))
    };
    let round = |_| {
        anyhow::Ok(vec![
            (
                "a tenant's `spline volume ls`, ms",
                timed(&token, "volume", state.volume_count() / tenants as usize)?,
            ),
            ("a tenant's `spline tenant ls`, ms", timed(&token, "tenant", 1)?),
            ("an admin's `spline tenant ls`, ms", timed("", "tenant", tenants as usize)?),
        ])
    };
    let all = (0..rounds).map(round).collect::<Result<Vec<_>, _>>()?;
    Ok(summary(&format!("{tenants} tenants, {} volumes", state.volume_count()), &all))
}

fn summary(title: &str, all: &[Rows]) -> String {
    let mut text = format!("| {title} | median | worst |\n|---|---:|---:|\n");
    for (at, (name, _)) in all.first().into_iter().flatten().enumerate() {
        let values: Vec<f64> = all.iter().map(|rows| rows[at].1).collect();
        text += &format!("| {name} | {:.1} | {:.1} |\n", median(&values), percentile(&values, 1.0));
    }
    text
}

fn wait_for_usage(fleet: &Chunkservers, copysets: usize) -> anyhow::Result<()> {
    wait_until("the usage of all copysets to be delivered", START_LIMIT, || {
        let metrics = fleet.metrics();
        ensure!(
            metrics.whole.len() == copysets,
            "delivered={} failure={:?}",
            metrics.whole.len(),
            metrics.failure
        );
        Ok(Some(()))
    })
}

fn allocations(opener: &mut Opener) -> anyhow::Result<Rows> {
    let mut times = Vec::new();
    for _ in 0..ALLOCATIONS {
        let begun = Instant::now();
        opener.allocate()?;
        times.push(ms_since(begun));
    }
    Ok(vec![
        ("allocation, p50, ms", median(&times)),
        ("allocation, p99, ms", percentile(&times, 0.99)),
    ])
}

fn ms_since(begun: Instant) -> f64 {
    begun.elapsed().as_secs_f64() * 1e3
}

/// The metadata server.
struct Server {
    process: Process,
    address: String,
    metrics: SocketAddr,
}

impl Server {
    /// Starts on the directory `name`, and waits until it answers.
    fn start(dir: &Path, name: &str) -> anyhow::Result<Self> {
        let ports = ports::free(2)?;
        let (address, metrics, data_dir) = (ports[0].to_string(), ports[1], dir.join(name));
        let config = format!(
            "data_dir = {data_dir:?}\n\
             listen = {address:?}\n\
             metrics_listen = \"{metrics}\"\n\
             admin_socket = \"\"\n"
        );
        let mut server =
            Self { process: configured(dir, name, "spline-mds", &config)?, address, metrics };
        server.process.start()?;
        let mut info = server.spline(&["volume", "info", &tables::name(0)])?;
        wait_until("the metadata server to answer", START_LIMIT, || tool::run(&mut info).map(Some))
            .with_context(|| server.process.log_tail())?;
        Ok(server)
    }

    fn spline(&self, arguments: &[&str]) -> anyhow::Result<Command> {
        let mut command = Command::new(binaries::find("spline")?);
        command.args(arguments).args(["--mds", &self.address]).env("SPLINE_GATEWAY_ADMIN", "none");
        Ok(command)
    }

    fn pid(&self) -> anyhow::Result<u32> {
        self.process.id().context("the metadata server does not run")
    }

    fn memory_mb(&self) -> anyhow::Result<f64> {
        Ok(Memory::of(self.pid()?)?.anonymous_kib as f64 * 1024.0 / 1e6)
    }

    /// After a start the server knows as little as any new leader.
    fn restart(
        &mut self,
        fleet: &Chunkservers,
        opener: &mut Opener,
        copysets: usize,
    ) -> anyhow::Result<Rows> {
        let killed = Instant::now();
        self.process.kill9()?;
        fleet.take();
        self.process.start()?;
        wait_until("a heartbeat to be answered", START_LIMIT, || {
            Ok((fleet.metrics().answers > 0).then_some(()))
        })?;
        let leads = Instant::now();
        opener.open()?;
        opener.allocate()?;
        let serves = killed.elapsed().as_secs_f64();
        wait_for_usage(fleet, copysets)?;
        Ok(vec![
            ("from kill -9 until a volume is opened and a segment allocated, s", serves),
            (
                "from a new leader's first answer until it knows all usage, s",
                leads.elapsed().as_secs_f64(),
            ),
            ("heartbeats in that time, MB", fleet.take().sent as f64 / 1e6),
        ])
    }

    fn heartbeats(&self, fleet: &Chunkservers, watched: Duration) -> anyhow::Result<Rows> {
        let counters = || {
            let metric = |name| metrics::sum(self.metrics, name);
            anyhow::Ok([
                metric("spline_mds_heartbeat_rows_total")?,
                metric("spline_mds_usage_pairs_total")?,
                cpu::seconds(&[self.pid()?])?,
            ])
        };
        let (before, _, begun) = (counters()?, fleet.take(), Instant::now());
        std::thread::sleep(watched);
        let (after, metrics, seconds) = (counters()?, fleet.take(), begun.elapsed().as_secs_f64());
        ensure!(metrics.failure.is_none(), "a heartbeat failed: {:?}", metrics.failure);
        let [rows, pairs, busy] = [0, 1, 2].map(|at| (after[at] - before[at]) / seconds);
        Ok(vec![
            ("heartbeats a second", metrics.answers as f64 / seconds),
            ("rows looked at for them, a second", rows),
            ("pairs of volume and copyset reported, a second", pairs),
            ("heartbeats, kB/s", metrics.sent as f64 / 1e3 / seconds),
            ("answers, kB/s", metrics.received as f64 / 1e3 / seconds),
            ("answers with addresses or assignments, a second", metrics.lists as f64 / seconds),
            ("CPU time, % of a processor", 100.0 * busy),
        ])
    }

    fn listing(&self, volumes: usize) -> anyhow::Result<Rows> {
        let begun = Instant::now();
        let mut child = self.spline(&["volume", "ls"])?.stdout(Stdio::piped()).spawn()?;
        let mut lines = BufReader::new(child.stdout.take().context("no output")?).lines();
        lines.next().transpose()?;
        let first = ms_since(begun);
        let is_right = |(number, line): &(u32, String)| {
            line.starts_with(&tables::name(*number)) && !line.contains(" 0 B")
        };
        let listed = (0..).zip(lines.map_while(Result::ok)).filter(is_right).count();
        ensure!(
            child.wait()?.success() && listed == volumes,
            "volumes or their usage are missing: listed={listed}"
        );
        Ok(vec![("`spline volume ls`, first page, ms", first), ("all pages, ms", ms_since(begun))])
    }

    fn space_and_labels(&self, volumes: usize) -> anyhow::Result<Rows> {
        let timed = |arguments: &[&str]| {
            let (mut command, begun) = (self.spline(arguments)?, Instant::now());
            anyhow::Ok((tool::run(&mut command)?, ms_since(begun)))
        };
        let (space, df) = timed(&["df", "--json"])?;
        ensure!(space.contains(&format!("\"volumes\": {volumes}")), "volumes are missing: {space}");

        let (listed, filter) = timed(&["volume", "ls", "--label", "env=prod,owner=team7"])?;
        ensure!(listed.lines().count() == 1 + volumes / tables::OWNERS as usize, "{listed}");
        Ok(vec![
            ("`spline df`, ms", df),
            ("`spline volume ls --label`, a thousandth of all, ms", filter),
        ])
    }

    /// The health of volumes costs time only while a copyset is not healthy.
    fn while_degraded(
        &self,
        fleet: &Chunkservers,
        volumes: usize,
        watched: Duration,
    ) -> anyhow::Result<Rows> {
        fleet.silence_first(true);
        wait_until("volumes to be degraded", START_LIMIT, || {
            let degraded =
                metrics::sum(self.metrics, "spline_mds_volume_health{state=\"degraded\"")?;
            Ok((degraded > 0.0).then_some(()))
        })?;

        let listing = self.listing(volumes)?;
        let before = cpu::seconds(&[self.pid()?])?;
        std::thread::sleep(watched);
        let busy = (cpu::seconds(&[self.pid()?])? - before) / watched.as_secs_f64();
        fleet.silence_first(false);

        Ok(vec![
            ("a chunkserver is down: `spline volume ls`, first page, ms", listing[0].1),
            ("then all pages, ms", listing[1].1),
            ("then CPU time, % of a processor", 100.0 * busy),
        ])
    }

    fn backup(&self, dir: &Path) -> anyhow::Result<Rows> {
        let (file, begun) = (dir.join("backup"), Instant::now());
        tool::run(self.spline(&["mds", "backup"])?.arg(&file))?;
        let rows = vec![
            ("`spline mds backup`, ms", ms_since(begun)),
            ("its file, MB", file.metadata()?.len() as f64 / 1e6),
        ];
        std::fs::remove_file(file)?;
        Ok(rows)
    }
}
