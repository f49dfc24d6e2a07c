//! Hosts 1 to 4 in network namespaces, whose servers are started one by one. Host 1 founds the
//! cluster.

use anyhow::{Context, Result, ensure};
use serde_json::Value;
use spline_fault::retry;
use spline_fault::workload::RECOVERY_LIMIT;
use spline_harness::cluster::configured;
use spline_harness::network::Namespace;
use spline_harness::{Process, binaries, tool};
use spline_trust::{Role, Settings, Trust};
use std::collections::BTreeMap;
use std::path::PathBuf;
use std::process::Command;
use tonic::transport::Channel;
use tonic::{Response, Status};

const FIRST: &str = "192.0.2.1:6700";

pub(super) struct Testbed {
    servers: BTreeMap<(usize, &'static str), Process>,
    networks: Vec<Namespace>,
    dir: tempfile::TempDir,
}

impl Testbed {
    pub(super) fn play(play: impl FnOnce(&mut Self) -> Result<()>) -> Result<()> {
        let mut networks = vec![Namespace::with_switch()?];
        for host in 2..=4 {
            networks.push(networks[0].attach(host)?);
        }
        let mut testbed = Self { servers: BTreeMap::new(), networks, dir: tempfile::tempdir()? };
        testbed.start(1, "mds")?;
        play(&mut testbed)
            .with_context(|| String::from_iter(testbed.servers.values().map(Process::titled_log)))
    }

    pub(super) fn path(&self, host: usize, name: &str) -> PathBuf {
        self.dir.path().join(format!("{host}-{name}"))
    }

    pub(super) fn start(&mut self, host: usize, kind: &'static str) -> Result<()> {
        let (data, trust) = (self.path(host, kind), self.path(host, "trust"));
        std::fs::create_dir_all(&data)?;

        let join = if host == 1 { String::new() } else { format!("'{FIRST}'") };
        let own = match kind {
            "mds" => format!(
                "listen = '192.0.2.{host}:6700'\n\
                 admin_socket = ''\n\
                 copysets = 1\n\
                 replicas = 1\n\
                 lease = '1s'\n\
                 join = [{join}]"
            ),
            _ => format!(
                "listen = '192.0.2.{host}:6800'\n\
                 mds = ['{FIRST}']\n\
                 spare_chunks = 2\n\
                 log_segment = '32M'"
            ),
        };
        let config = format!("data_dir = {data:?}\ntrust_dir = {trust:?}\n{own}\n");

        let mut server = configured(
            self.dir.path(),
            &format!("{kind}{host}"),
            &format!("spline-{kind}"),
            &config,
        )?;
        self.networks[host - 1].within(|| server.start())?;
        self.servers.insert((host, kind), server);
        Ok(())
    }

    pub(super) fn kill(&mut self, host: usize, kind: &'static str) -> Result<()> {
        self.servers.get_mut(&(host, kind)).context("never started")?.kill9()
    }

    /// Host 1 loses these directories, restores the metadata, and starts again.
    pub(super) fn restore(&mut self, lost: &[&str], arguments: &[&str]) -> Result<()> {
        self.kill(1, "mds")?;
        lost.iter().try_for_each(|name| std::fs::remove_dir_all(self.path(1, name)))?;
        let mut command = self.servers[&(1, "mds")].command();
        self.networks[0]
            .within(|| tool::run(command.arg("restore").args(arguments).current_dir(&self.dir)))?;
        self.start(1, "mds")
    }

    /// Runs `spline` on a host. It asks the metadata server there, or that of host 1.
    pub(super) fn spline(&self, host: usize, line: &str) -> Result<Value> {
        let mds = if self.servers.contains_key(&(host, "mds")) { host } else { 1 };
        let mut command = Command::new(binaries::find("spline")?);
        command.args(line.split(' ')).arg("--json").current_dir(&self.dir);
        command
            .env("SPLINE_MDS", format!("192.0.2.{mds}:6700"))
            .env("SPLINE_TRUST_DIR", self.path(host, "trust"));
        self.networks[host - 1].within(|| tool::json(&mut command))
    }

    /// Repeats a command until it succeeds.
    pub(super) fn done(&self, host: usize, line: &str) -> Result<Value> {
        retry(line, || self.spline(host, line))
    }

    /// Repeats a command until its answer or its error has `words`.
    pub(super) fn says(&self, host: usize, line: &str, words: &str) -> Result<()> {
        retry(words, || {
            let said = self
                .spline(host, line)
                .map_or_else(|error| format!("{error:#}"), |answer| answer.to_string());
            ensure!(said.contains(words), "{said}");
            Ok(())
        })
    }

    /// Lets a host join through the metadata server of host `by`.
    pub(super) fn admit(&self, by: usize, host: usize, flags: &str) -> Result<()> {
        let invited = self.done(by, format!("host add h{host} {flags}").trim())?;
        self.done(
            host,
            &format!(
                "join --again 192.0.2.{by}:6700 {}",
                invited[0]["token"].as_str().context("no token")?
            ),
        )
        .map(drop)
    }

    /// Calls the metadata server of host 1 as a server on `host` does.
    pub(super) fn call<T>(
        &self,
        host: usize,
        call: impl AsyncFnOnce(Channel) -> Result<Response<T>, Status>,
    ) -> Result<T> {
        let trust =
            Trust::open(Settings { dir: Some(self.path(host, "trust")), ..Settings::default() })?;
        let calling = async {
            let channel = spline_rpc::channel::connect(trust, FIRST, Role::Mds, |endpoint| {
                endpoint.timeout(RECOVERY_LIMIT)
            })
            .await?;
            Ok(call(channel).await?.into_inner())
        };
        self.networks[host - 1].within(|| {
            tokio::runtime::Builder::new_current_thread().enable_all().build()?.block_on(calling)
        })
    }
}
