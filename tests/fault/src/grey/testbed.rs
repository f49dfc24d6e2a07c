//! A closed cluster in network namespaces, with one exported volume.

use super::Fault;
use super::node::{Node, PORT};
use crate::workload::{BLOCKS, Workload};
use crate::{eventually, retry};
use anyhow::{Context, Result, ensure};
use serde_json::Value;
use spline_harness::cluster::configured;
use spline_harness::network::Namespace;
use spline_harness::small_disk::SmallDisk;
use spline_harness::{Export, Process, binaries, rounds, tempdir, tool};
use std::ops::Range;
use std::process::Command;
use tempfile::TempDir;

/// The exported volume, of 1 GiB.
pub const VOLUME: &str = "disk";
const DISK_BYTES: u64 = 4 << 30;
/// The last byte of the first node's address. The switch has 1.
const FIRST: u8 = 2;

/// The servers of a testbed.
#[derive(Clone, Copy, Debug)]
pub struct TestbedPlan {
    /// Number of metadata servers.
    pub metadata_servers: usize,
    /// Number of chunkservers, each in a zone of its own.
    pub chunkservers: usize,
    /// Lines of each metadata server's config.
    pub mds_config: &'static str,
    /// Lines of each chunkserver's config.
    pub chunkserver_config: &'static str,
}

impl Default for TestbedPlan {
    /// The smallest cluster, which starts fast.
    fn default() -> Self {
        let chunkserver_config = "spare_chunks = 2\nlog_segment = '32M'\nscrub_rate = '0'\n";
        Self {
            metadata_servers: 1,
            chunkservers: 3,
            mds_config: "copysets = 6\n",
            chunkserver_config,
        }
    }
}

/// The running cluster. Tests name a host by its index in [`Testbed::nodes`].
#[derive(Debug)]
pub struct Testbed {
    export: Option<Export>,
    /// The metadata servers, then the chunkservers, then the gateway, then any workers.
    pub nodes: Vec<Node>,
    plan: TestbedPlan,
    /// The administrator's host.
    switch: Namespace,
    dir: TempDir,
}

impl Testbed {
    /// Starts a testbed, runs `play` on it, and adds the servers' logs to its error.
    ///
    /// # Errors
    /// Those of `play`, or what did not start.
    pub fn with<T>(plan: TestbedPlan, play: impl FnOnce(&mut Self) -> Result<T>) -> Result<T> {
        let (dir, switch) = (tempdir()?, Namespace::with_switch()?);
        let mut testbed = Self { export: None, nodes: Vec::new(), plan, switch, dir };
        testbed.start().and_then(|()| play(&mut testbed)).with_context(|| testbed.logs())
    }

    fn start(&mut self) -> Result<()> {
        let home = self.dir.path().to_owned();
        let first = format!("['192.0.2.{FIRST}:{PORT}']");
        let TestbedPlan { metadata_servers, chunkservers, mds_config, chunkserver_config } =
            self.plan;
        for at in 0..metadata_servers {
            let (join, socket) =
                (if at == 0 { "[]" } else { &first }, home.join(format!("mds{at}.sock")));
            let config = format!(
                "join = {join}\n\
                 admin_socket = {socket:?}\n\
                 initial_chunkservers = {chunkservers}\n\
                 {mds_config}"
            );
            self.add("mds", &config)?;
        }
        for zone in 0..chunkservers {
            self.add("chunkserver", &format!("zone = 'z{zone}'\n{chunkserver_config}"))?;
        }
        let socket = home.join("gateway.sock");
        self.add("gateway", &format!("link_socket = {socket:?}\nadmin_socket = ''\n"))?;
        self.join(&self.switch, "admin", "admin", &home.join("trust"))?;

        self.until("a healthy cluster", |status| {
            status["writes"] == "go_on" && !list(&status["copysets"]).is_empty()
        })?;
        eventually("all metadata servers to vote", || {
            let group = self.spline(&["mds", "status"])?;
            let voters =
                list(&group["members"]).iter().filter(|member| member["role"] != "learner");
            Ok(voters.count() == metadata_servers)
        })?;
        self.spline(&["volume", "create", VOLUME, "1G"])?;
        self.export = Some(Export::start(&home, &socket, VOLUME, false)?);
        Ok(())
    }

    /// Lets a new host join and starts `spline-KIND` there, with these lines in its config. Returns
    /// its index.
    ///
    /// # Errors
    /// If it does not join or start.
    pub fn add(&mut self, kind: &str, config: &str) -> Result<usize> {
        let at = self.nodes.len();
        let (network, disk) =
            (self.switch.attach(FIRST + at as u8)?, SmallDisk::mount_direct(DISK_BYTES)?);
        let (name, data, trust) =
            (format!("{kind}{at}"), disk.path().join("data"), disk.path().join("trust"));
        std::fs::create_dir(&data)?;
        if at > 0 {
            self.join(&network, &name, kind, &trust)?;
        }

        let listen = format!("listen = '{}:{PORT}'\n", network.address());
        let own = match kind {
            "gateway" => String::new(),
            "worker" => listen,
            _ => format!("data_dir = {data:?}\n{listen}"),
        };
        let config = format!("trust_dir = {trust:?}\n{own}{config}");
        let process = configured(self.dir.path(), &name, &format!("spline-{kind}"), &config)?;
        self.nodes.push(Node::start(process, disk, network)?);
        Ok(at)
    }

    fn join(
        &self,
        network: &Namespace,
        name: &str,
        role: &str,
        trust: &std::path::Path,
    ) -> Result<()> {
        let mut invite = Command::new(binaries::find("spline")?);
        invite
            .args(["host", "add", name, "--role", role, "--json", "--mds"])
            .arg(self.dir.path().join("mds0.sock"));
        let invited = retry("a token", || tool::run(&mut invite))?;
        let invited: Value = serde_json::from_str(&invited)?;

        let mut join = Command::new(binaries::find("spline")?);
        join.args(invited[0]["command"].as_str().context("no command")?.split(' ').skip(1));
        network.within(|| tool::run(join.env("SPLINE_TRUST_DIR", trust))).map(drop)
    }

    /// The indexes of the chunkservers.
    pub fn chunkservers(&self) -> Range<usize> {
        self.plan.metadata_servers..self.gateway()
    }

    /// The index of the gateway.
    pub fn gateway(&self) -> usize {
        self.plan.metadata_servers + self.plan.chunkservers
    }

    /// The directory with sockets, configs and logs.
    pub fn dir(&self) -> &std::path::Path {
        self.dir.path()
    }

    /// The export of [`VOLUME`].
    pub fn export(&self) -> &Export {
        self.export.as_ref().expect("has started")
    }

    /// Starts verified reads and writes of [`VOLUME`].
    ///
    /// # Errors
    /// If they are not served.
    pub fn load(&self, depth: usize) -> Result<Workload> {
        let load = Workload::shallow(depth, self.export(), rounds::seed()?);
        load.wait_for_progress(BLOCKS as u64)?;
        Ok(load)
    }

    /// Gives the host `at` a fault, until [`Testbed::heal`].
    ///
    /// # Errors
    /// Those of the system.
    pub fn begin(&mut self, at: usize, fault: Fault) -> Result<()> {
        let from = |hosts: Range<usize>| {
            let addresses =
                Vec::from_iter(hosts.map(|at| self.nodes[at].network.address().to_string()));
            format!("ip saddr {{ {} }}", addresses.join(", "))
        };
        let rule = match fault {
            Fault::GatewayCut => from(self.gateway()..self.gateway() + 1),
            Fault::PeersCut => from(self.chunkservers()),
            Fault::PortClosed => format!("tcp dport {PORT}"),
            Fault::LargePacketsLost => "meta length > 1400".to_owned(),
            Fault::Deaf => String::new(),
            Fault::PacketLoss(percent) => {
                let some = format!("numgen random mod 100 < {percent}");
                let its = format!("{} {some}", from(at..at + 1));
                self.nodes
                    .iter()
                    .try_for_each(|node| node.network.drop_packets(&table(at), &its))?;
                some
            }
            _ => return self.nodes[at].begin(fault),
        };
        self.nodes[at].network.drop_packets(&table(at), &rule)
    }

    /// Ends the faults of a host.
    ///
    /// # Errors
    /// Those of the system.
    pub fn heal(&mut self, at: usize) -> Result<()> {
        self.nodes[at].heal()?;
        self.nodes.iter().try_for_each(|node| node.network.pass_packets(&table(at)))
    }

    /// Runs `spline --json` on the administrator's host.
    ///
    /// # Errors
    /// The output, if it failed.
    pub fn spline(&self, arguments: &[&str]) -> Result<Value> {
        let text = self.switch.within(|| tool::run(&mut self.command(arguments)?))?;
        serde_json::from_str(&text).with_context(|| format!("not json: {text:?}"))
    }

    fn command(&self, arguments: &[&str]) -> Result<Command> {
        let mut command = Command::new(binaries::find("spline")?);
        let servers =
            Vec::from_iter(self.nodes[..self.plan.metadata_servers].iter().map(Node::address));
        command.args(arguments).args(["--json", "--mds", &servers.join(",")]);
        command.env("SPLINE_TRUST_DIR", self.dir.path().join("trust"));
        Ok(command)
    }

    /// The output of `spline cluster status`, with its exit status in the field `exit`.
    ///
    /// # Errors
    /// If no metadata server answers.
    pub fn status(&self) -> Result<Value> {
        let output =
            self.switch.within(|| Ok(self.command(&["cluster", "status"])?.output()?))?;
        let mut status: Value = serde_json::from_slice(&output.stdout)
            .with_context(|| String::from_utf8_lossy(&output.stderr).into_owned())?;
        status["exit"] = output.status.code().into();
        Ok(status)
    }

    /// Waits for a status that `fits`, and returns it.
    ///
    /// # Errors
    /// Shows the last one.
    pub fn until(&self, what: &str, fits: impl Fn(&Value) -> bool) -> Result<Value> {
        retry(what, || {
            let status = self.status()?;
            ensure!(fits(&status), "{status}");
            Ok(status)
        })
    }

    /// Waits for a warning of this kind that has all these `words`.
    ///
    /// # Errors
    /// Shows the last status.
    pub fn until_warned(&self, kind: &str, words: &[&str]) -> Result<Value> {
        let fits = |warning: &Value| {
            warning["kind"] == kind
                && words
                    .iter()
                    .all(|word| warning["text"].as_str().is_some_and(|text| text.contains(word)))
        };
        self.until(&format!("a warning {kind}"), |status| {
            list(&status["warnings"]).iter().any(fits)
        })
    }

    /// What a status says of the chunkserver on the host `at`; null if nothing.
    pub fn row<'a>(&self, status: &'a Value, at: usize) -> &'a Value {
        let address = self.nodes[at].address();
        list(&status["chunkservers"])
            .iter()
            .find(|row| row["address"] == *address)
            .unwrap_or(&Value::Null)
    }

    fn logs(&self) -> String {
        let servers = self.nodes.iter().map(|node| &node.process);
        servers.map(Process::titled_log).collect()
    }
}

/// The name of the firewall's table for the faults of a host.
fn table(at: usize) -> String {
    format!("node{at}")
}

fn list(value: &Value) -> &[Value] {
    value.as_array().map_or(&[], Vec::as_slice)
}
