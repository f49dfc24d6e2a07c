//! The cluster, its hosts, and the command line on each.

use anyhow::{Context, ensure};
use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;
use spline_fault::operator::{insist, list};
use spline_harness::cluster::nvme::Portal;
use spline_harness::sites::SiteWorker;
use spline_harness::{Cluster, Host, Process, binaries, metrics, ports};
use std::fs;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;

/// Settings of the tenant that refuse nothing.
pub(crate) const ROOMY: &str = "--size 1T --volumes 1000 --pool any";
/// Longest time for a command.
pub(crate) const LIMIT: Duration = Duration::from_mins(2);
/// How long a guest's queue stays with the gateway, and then with nebd.
const LOAN_MS: &str = "200";
/// The exit statuses of a command that was used wrongly, has panicked or was ended.
pub(crate) const FAULTS: [i32; 3] = [2, 101, 124];

pub(crate) struct Site {
    pub(crate) hosts: Vec<Host>,
    gateway_metrics: Vec<SocketAddr>,
    /// In front of the first host's gateway.
    pub(crate) portal: Portal,
    pub(crate) file_servers: [Process; 2],
    pub(crate) worker: SiteWorker,
    pub(crate) cluster: Cluster,
}

/// How much the first site can store.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Disks {
    Large,
    /// The operator fills them again and again.
    Small,
    /// Six of them, whose pool codes what has not changed for a second.
    Coded,
    /// Those six are small.
    CodedAndSmall,
}

impl Disks {
    pub(crate) fn are_small(self) -> bool {
        matches!(self, Self::Small | Self::CodedAndSmall)
    }

    pub(crate) fn are_coded(self) -> bool {
        matches!(self, Self::Coded | Self::CodedAndSmall)
    }
}

/// What a command has said if it has succeeded, or why it was refused.
pub(crate) type Said = Result<Value, String>;

impl Site {
    pub(crate) fn start(disks: Disks) -> anyhow::Result<Self> {
        let cluster = match disks {
            Disks::Large => Cluster::for_moves()?,
            Disks::Coded => Cluster::for_moves_with_coding()?,
            Disks::CodedAndSmall => Cluster::for_moves_with_coding_on_small_disks()?,
            Disks::Small => Cluster::for_moves_on_small_disks()?,
        };
        let cluster = cluster.with_certificate()?;
        let worker = cluster.start_site_worker()?;
        cluster.add_store("local")?;
        insist(
            &cluster,
            &Vec::from_iter(["tenant", "add", "t"].into_iter().chain(ROOMY.split(' '))),
        )?;

        let mut hosts = Vec::new();
        let gateway_metrics = ports::free(2)?;
        for (name, metrics) in ["first", "second"].into_iter().zip(&gateway_metrics) {
            let keys = cluster.dir().join(name).join("keys");
            fs::create_dir_all(&keys)?;
            let config = format!("key_dir = {keys:?}\nmetrics_listen = \"{metrics}\"\n");
            hosts.push(Host::of(&cluster, name, &config)?);
        }
        let portal = cluster.start_portal("portal", &hosts[0].socket)?;
        let file_servers =
            [cluster.start_file_server()?.process, cluster.start_file_server()?.process];

        let site = Self { hosts, gateway_metrics, portal, file_servers, worker, cluster };
        (0..site.hosts.len()).try_for_each(|host| site.copy_key("main", host))?;
        Ok(site)
    }

    /// Whether a gateway has a guest's queue now.
    pub(crate) fn has_lent_queue(&self) -> bool {
        let borrowed = |page: &SocketAddr| metrics::sum(*page, "spline_gateway_borrowed_queues");
        self.gateway_metrics.iter().any(|page| borrowed(page).is_ok_and(|count| count > 0.0))
    }

    pub(crate) fn copy_key(&self, name: &str, host: usize) -> anyhow::Result<()> {
        let file = format!("{name}.key");
        fs::copy(self.cluster.key_dir().join(&file), self.hosts[host].dir.join("keys").join(file))?;
        Ok(())
    }

    pub(crate) fn socket(&self, host: usize, kind: &str, name: &str) -> PathBuf {
        self.hosts[host].dir.join(format!("{kind}-{}.sock", name.replace('/', "_")))
    }

    /// Runs `spline` on a host.
    pub(crate) fn spline(&self, host: usize, words: &[&str]) -> anyhow::Result<Said> {
        self.spline_as(None, host, words)
    }

    /// Likewise with a token.
    pub(crate) fn spline_as(
        &self,
        token: Option<&str>,
        host: usize,
        words: &[&str],
    ) -> anyhow::Result<Said> {
        let mut command = Command::new("timeout");
        command.envs(token.map(|token| ("SPLINE_TOKEN", token)));
        command.arg("--foreground").arg(LIMIT.as_secs().to_string()).arg(binaries::find("spline")?);

        let output = self.on_host(command, host, words).output()?;
        let said = String::from_utf8_lossy(&output.stderr).trim().to_owned();
        let status = output.status.code().context("it was killed")?;
        ensure!(!FAULTS.contains(&status), "status={status} {said}");
        Ok(if status == 0 { Ok(serde_json::from_slice(&output.stdout)?) } else { Err(said) })
    }

    /// `spline` on a host without a time limit, so that signals go to the command itself.
    pub(crate) fn unlimited_command(&self, host: usize, words: &[&str]) -> anyhow::Result<Command> {
        Ok(self.on_host(Command::new(binaries::find("spline")?), host, words))
    }

    fn on_host(&self, mut command: Command, host: usize, words: &[&str]) -> Command {
        let host = &self.hosts[host];
        command.args(words).arg("--json");
        command.env("SPLINE_MDS", self.cluster.mds_address().to_string());
        command.env("SPLINE_KEY_DIR", self.cluster.key_dir());
        // For the nebds that it starts. Guests are too slow to have their queues lent otherwise.
        command.env("SPLINE_TEST_LOAN_MS", LOAN_MS);
        command
            .env("SPLINE_GATEWAY", &host.socket)
            .env("SPLINE_GATEWAY_ADMIN", host.admin.to_string());
        command.env("SPLINE_RUNTIME_DIR", host.dir.join("run"));
        command
    }

    /// The answer of a command that only looks.
    pub(crate) fn look(&self, line: &str) -> anyhow::Result<Value> {
        insist(&self.cluster, &Vec::from_iter(line.split(' ')))
    }
}

impl Drop for Site {
    /// The command line has left its nebds to themselves.
    fn drop(&mut self) {
        for (host, kind) in (0..self.hosts.len()).flat_map(|host| [(host, "nbd"), (host, "vhost")])
        {
            let Ok(Ok(exports)) = self.spline(host, &[kind, "ls"]) else { continue };
            let pids =
                list(&exports).iter().filter_map(|it| Pid::from_raw(it["pid"].as_i64()? as i32));
            pids.for_each(|pid| _ = kill_process(pid, Signal::KILL));
        }
    }
}
