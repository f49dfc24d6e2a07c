//! Four hosts in network namespaces. Three have a metadata server and a chunkserver, the last has a
//! gateway under load.

use anyhow::{Context, Result, ensure};
use serde_json::Value;
use spline_fault::operator::list;
use spline_fault::retry;
use spline_fault::workload::Workload;
use spline_harness::cluster::configured;
use spline_harness::network::Namespace;
use spline_harness::{Export, Process, binaries, ensure_error, rounds, tempdir, tool};
use std::path::{Path, PathBuf};
use std::process::Command;

pub(super) const FIRST_MDS: &str = "192.0.2.1:6700";
pub(super) const VOLUME: &str = "disk";
/// The index of the host with the gateway.
pub(super) const GUESTS: usize = 3;

pub(super) struct Host {
    pub(super) network: Namespace,
    pub(super) address: String,
    pub(super) dir: PathBuf,
    servers: Vec<Process>,
}

impl Host {
    /// Runs `spline` there, as root.
    pub(super) fn spline(&self, arguments: &[&str]) -> Result<Value> {
        let mut command = Command::new(binaries::find("spline")?);
        command
            .current_dir(&self.dir)
            .args(arguments)
            .arg("--json")
            .env("SPLINE_MDS", FIRST_MDS)
            .env("SPLINE_TRUST_DIR", self.dir.join("trust"));
        self.network.within(|| tool::json(&mut command))
    }

    pub(super) fn ensure_refused(&self, arguments: &[&str], why: &str) -> Result<()> {
        ensure_error(self.spline(arguments), why).with_context(|| arguments.join(" "))
    }

    pub(super) fn join(&self, invitation: &Value) -> Result<()> {
        let line = invitation["command"].as_str().context("no command")?;
        self.spline(&line.split(' ').skip(1).collect::<Vec<_>>()).map(drop)
    }

    pub(super) fn kill(&mut self) {
        self.servers.clear();
    }
}

pub(super) struct Fixture {
    pub(super) hosts: Vec<Host>,
    _dir: tempfile::TempDir,
}

impl Fixture {
    pub(super) fn new() -> Result<Self> {
        let (root, switch) = (tempdir()?, Namespace::with_switch()?);
        let others = [switch.attach(2)?, switch.attach(3)?, switch.attach(4)?];
        let mut hosts = Vec::new();
        for (number, network) in (1..).zip([switch].into_iter().chain(others)) {
            let dir = root.path().join(format!("host{number}"));
            ["mds", "disk"].iter().try_for_each(|name| std::fs::create_dir_all(dir.join(name)))?;
            hosts.push(Host {
                network,
                address: format!("192.0.2.{number}"),
                dir,
                servers: Vec::new(),
            });
        }
        Ok(Self { hosts, _dir: root })
    }

    /// Kills the servers of a host, and starts those of this build, or the `released` ones.
    pub(super) fn start(&mut self, at: usize, released: Option<&Path>) -> Result<()> {
        let Host { network, address, dir, servers } = &mut self.hosts[at];
        let (home, first) = (dir.display(), format!("[\"{FIRST_MDS}\"]"));
        let join = if at == 0 { "[]" } else { &first };

        let configs = match at {
            GUESTS => vec![(
                "gateway",
                format!("link_socket = '{home}/gateway.sock'\nadmin_socket = ''\nmds = {first}\n"),
            )],
            _ => vec![
                (
                    "mds",
                    format!(
                        "data_dir = '{home}/mds'\n\
                         listen = '{address}:6700'\n\
                         admin_socket = ''\n\
                         copysets = 3\n\
                         join = {join}\n"
                    ),
                ),
                (
                    "chunkserver",
                    format!(
                        "data_dir = '{home}/disk'\n\
                         listen = '{address}:6800'\n\
                         zone = 'z{at}'\n\
                         mds = {first}\n\
                         spare_chunks = 2\n\
                         log_segment = '32M'\n"
                    ),
                ),
            ],
        };
        let trust = format!("trust_dir = '{home}/trust'\n");

        servers.clear();
        for (kind, config) in configs {
            let mut server = configured(
                dir,
                &format!("{kind}{}", at + 1),
                &format!("spline-{kind}"),
                &(config + &trust),
            )?;
            released.inspect(|build| server.install(build));
            network.within(|| server.start())?;
            servers.push(server);
        }
        Ok(())
    }

    /// Runs a command on the first host until it succeeds with an answer that `fits`.
    pub(super) fn until(&self, arguments: &[&str], fits: impl Fn(&Value) -> bool) -> Result<Value> {
        retry(&arguments.join(" "), || {
            let answer = self.hosts[0].spline(arguments)?;
            ensure!(fits(&answer), "{answer}");
            Ok(answer)
        })
    }

    pub(super) fn until_done(&self, arguments: &[&str]) -> Result<Value> {
        self.until(arguments, |_| true)
    }

    /// Waits until three chunkservers are up and three metadata servers vote.
    pub(super) fn until_whole(&self) -> Result<()> {
        let three = |all: &Value, key: &str, wanted: &[&str]| {
            list(all).iter().filter(|one| wanted.iter().any(|word| one[key] == *word)).count() == 3
        };
        self.until(&["cluster", "status"], |status| {
            three(&status["chunkservers"], "state", &["up"])
        })?;
        self.until(&["mds", "status"], |group| {
            three(&group["members"], "role", &["leader", "follower"])
        })
        .map(drop)
    }

    pub(super) fn load(&self) -> Result<(Export, Workload)> {
        self.until_whole()?;
        self.until_done(&["volume", "create", VOLUME, "1G"])?;
        let dir = &self.hosts[GUESTS].dir;
        let export = Export::start(dir, &dir.join("gateway.sock"), VOLUME, false)?;
        let load = Workload::shallow(2, &export, rounds::seed()?).paced();
        Ok((export, load))
    }

    pub(super) fn logs(&self) -> String {
        let servers = self.hosts.iter().flat_map(|host| &host.servers);
        servers.map(Process::titled_log).collect()
    }
}
