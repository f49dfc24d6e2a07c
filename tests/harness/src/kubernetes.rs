//! A real Kubernetes in [network namespaces](crate::network): a control plane, nodes with the image
//! of the binaries under test, and a Spline cluster outside of it. Needs root.
//!
//! Called by tests/e2e. Must never know: the chart, or what the driver does. There is no kube-proxy
//! and no DNS, so the API server is the only Service that pods reach.

mod control_plane;
mod emulated_node;
mod host_node;
mod node;
mod node_files;
mod scripts;

pub use node::{Node, NodeKind};
pub use node_files::{IMAGE, WORKLOAD_IMAGE};

use crate::network::Namespace;
use crate::{Cluster, Shape, tempdir, tool, wait_calmly};
use anyhow::Context;
use control_plane::ControlPlane;
use serde_json::Value;
use std::net::TcpListener;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::path::Path;
use std::process::Command;
use std::time::Duration;
use tempfile::TempDir;

/// Time limit for a step, such as the start of a node or a pod. Emulated ones may take minutes.
pub const STEP_LIMIT: Duration = Duration::from_secs(600);

/// The running cluster. Its parts end in the order of the fields.
#[derive(Debug)]
pub struct Kubernetes {
    nodes: Vec<Node>,
    spline: Option<Cluster>,
    control_plane: ControlPlane,
    switch: Namespace,
    dir: TempDir,
}

impl Kubernetes {
    /// Runs `test` in a new cluster without nodes. Prints the [dump](Self::dump) if it fails.
    ///
    /// # Errors
    /// Those of `test`, or why the cluster does not start.
    pub fn run(test: impl FnOnce(&mut Self) -> anyhow::Result<()>) -> anyhow::Result<()> {
        let dir = tempdir()?;
        let switch = Namespace::with_switch()?;
        let control_plane = switch.within(|| ControlPlane::start(dir.path()))?;
        let mut this = Self { nodes: Vec::new(), spline: None, control_plane, switch, dir };

        // The API server starts meanwhile.
        node_files::prepare(this.dir())?;

        let outcome = catch_unwind(AssertUnwindSafe(|| {
            this.finish_start()?;
            test(&mut this)
        }));
        if !matches!(outcome, Ok(Ok(()))) {
            eprintln!("{}", this.dump());
        }
        outcome.unwrap_or_else(|panic| resume_unwind(panic))
    }

    fn finish_start(&mut self) -> anyhow::Result<()> {
        self.control_plane.assert_running()?;
        self.wait_until("the API server", || self.kubectl(&["get", "--raw=/readyz"]).map(Some))?;
        self.switch.within(|| self.control_plane.start_controllers())?;

        // No pod starts without these.
        let needed = ["get", "serviceaccount/default", "configmap/kube-root-ca.crt"];
        self.wait_until("the controllers", || self.kubectl(&needed).map(|_| Some(())))
    }

    /// Starts `count` nodes side by side, and waits until pods can be placed on them. Nodes are
    /// named `node1`, `node2` and so on.
    ///
    /// # Errors
    /// If one does not become ready.
    pub fn add_nodes(&mut self, kind: NodeKind, count: usize) -> anyhow::Result<()> {
        let first = self.nodes.len();
        for at in first..first + count {
            self.nodes.push(Node::start(kind, (at + 1).try_into()?, &self.switch, self.dir())?);
        }

        for node in &self.nodes[first..] {
            node.wait_for_boot()?;
            let object = format!("node/{}", node.name());
            self.wait_for(&[&object], "condition=Ready")?;
            self.wait_until("a node to lose its taints", || {
                Ok(self.get(&[&object])?["spec"]["taints"].is_null().then_some(()))
            })?;
        }
        Ok(())
    }

    /// The node with this name.
    ///
    /// # Errors
    /// If there is none.
    pub fn node(&self, name: &str) -> anyhow::Result<&Node> {
        let node = self.nodes.iter().find(|node| node.name() == name);
        node.with_context(|| format!("no such node: name={name}"))
    }

    /// Starts a closed Spline cluster outside of Kubernetes, which nodes and pods can reach.
    ///
    /// # Errors
    /// Names the process that did not start.
    pub fn start_spline(&mut self) -> anyhow::Result<()> {
        // Beside emulated nodes, servers would miss the shorter times.
        let shape = Shape { copysets: Some(3), default_times: true, ..Shape::default() };
        self.spline = Some(self.within(|| Cluster::start_as(&shape))?);
        Ok(())
    }

    /// As [`Self::start_spline`], with the key `main` and the pool `cold`. All its servers have one
    /// address, so its pools have one replica.
    ///
    /// # Errors
    /// Names the process that did not start.
    pub fn start_spline_with_pools(&mut self) -> anyhow::Result<()> {
        let shape = Shape {
            copysets: Some(3),
            default_times: true,
            chunkserver_config: "class = \"ssd\"\n",
            ..Shape::one_disk()
        };
        self.spline = Some(self.within(|| Cluster::start_as(&shape)?.with_cold_pool())?);
        Ok(())
    }

    /// Lets the nodes of `other` reach that Spline cluster's servers at their usual addresses.
    ///
    /// # Errors
    /// Those of the system.
    pub fn share_spline_with(&self, other: &Self) -> anyhow::Result<()> {
        let status = self.spline(&["cluster", "status"])?;
        let chunkservers = status["chunkservers"].as_array().into_iter().flatten();
        let addresses = chunkservers.filter_map(|it| it["address"].as_str()?.parse().ok());
        for address in addresses.chain([self.cluster()?.mds_address()]) {
            let listener = other.within(|| Ok(TcpListener::bind(address)?))?;
            self.within(|| Ok(crate::proxy::start(listener, address, Default::default())?))?;
        }
        Ok(())
    }

    /// That Spline cluster. What connects to it must run [`within`](Self::within).
    ///
    /// # Errors
    /// Before [`Kubernetes::start_spline`].
    pub fn cluster(&self) -> anyhow::Result<&Cluster> {
        self.spline.as_ref().context("call start_spline first")
    }

    /// Runs `spline --json` as the admin of that cluster, and returns its output.
    ///
    /// # Errors
    /// The output, if it failed.
    pub fn spline(&self, arguments: &[&str]) -> anyhow::Result<Value> {
        self.within(|| self.cluster()?.spline(arguments))
    }

    /// Runs `kubectl` as the admin, and returns its output.
    ///
    /// # Errors
    /// The output, if it failed.
    pub fn kubectl(&self, arguments: &[&str]) -> anyhow::Result<String> {
        self.client("kubectl", arguments)
    }

    /// Runs `helm` as the admin, and returns its output.
    ///
    /// # Errors
    /// The output, if it failed.
    pub fn helm(&self, arguments: &[&str]) -> anyhow::Result<String> {
        self.client("helm", arguments)
    }

    /// Creates or updates the objects of a manifest in YAML or JSON.
    ///
    /// # Errors
    /// Why one is refused.
    pub fn apply(&self, manifest: &str) -> anyhow::Result<()> {
        let file = tempfile::NamedTempFile::new_in(self.dir())?;
        std::fs::write(&file, manifest)?;
        self.kubectl(&["apply", "--filename", &file.path().to_string_lossy()]).map(drop)
    }

    /// The output of `kubectl get` with these arguments: an object, or a list with `items`.
    ///
    /// # Errors
    /// If there is no such object.
    pub fn get(&self, arguments: &[&str]) -> anyhow::Result<Value> {
        Ok(serde_json::from_str(&self.kubectl(&[&["get", "--output=json"], arguments].concat())?)?)
    }

    /// Waits until the `objects` exist and meet a `condition` of `kubectl wait`: `condition=Ready`,
    /// `jsonpath={.status.phase}=Bound`, or `delete`. They are given by name or by `--selector`. It
    /// watches, and so leaves the processors to the nodes.
    ///
    /// # Errors
    /// If they do not within [`STEP_LIMIT`].
    pub fn wait_for(&self, objects: &[&str], condition: &str) -> anyhow::Result<()> {
        if condition != "delete" {
            self.wait_until(&objects.join(" "), || {
                let names = ["get", "--output=name", "--ignore-not-found"];
                Ok((!self.kubectl(&[&names, objects].concat())?.is_empty()).then_some(()))
            })?;
        }

        let limit = format!("--timeout={}s", STEP_LIMIT.as_secs());
        self.kubectl(&[&["wait", "--for", condition, &limit], objects].concat()).map(drop)
    }

    /// Waits until `condition` returns a value. It polls, so prefer [`Kubernetes::wait_for`].
    ///
    /// # Errors
    /// If it does not within [`STEP_LIMIT`].
    pub fn wait_until<T>(
        &self,
        what: &str,
        condition: impl FnMut() -> anyhow::Result<Option<T>>,
    ) -> anyhow::Result<T> {
        wait_calmly(what, STEP_LIMIT, condition)
    }

    /// Runs `work` in the network of the control plane, from which nodes and pods can be reached.
    ///
    /// # Errors
    /// Those of `work`.
    pub fn within<T>(&self, work: impl FnOnce() -> anyhow::Result<T>) -> anyhow::Result<T> {
        self.switch.within(work)
    }

    /// A directory that is deleted with the cluster.
    pub fn dir(&self) -> &Path {
        self.dir.path()
    }

    /// The main objects, the events, and the ends of the logs of all servers and containers.
    pub fn dump(&self) -> String {
        let mut text = self.control_plane.logs();
        text.extend(self.spline.as_ref().map(Cluster::logs));
        text.extend(self.nodes.iter().map(Node::logs));

        let events = ["events", "--sort-by=.metadata.resourceVersion"];
        for what in [events, ["nodes,pods,pvc,pv", "--output=wide"]] {
            let get = ["get", "--all-namespaces", "--request-timeout=20s"];
            let said = self.kubectl(&[&get[..], &what].concat());
            let said = said.unwrap_or_else(|error| format!("{error:#}"));
            text += &format!("---- {} ----\n{said}\n", what[0]);
        }
        text
    }

    fn client(&self, program: &str, arguments: &[&str]) -> anyhow::Result<String> {
        let mut command = Command::new(program);
        // The user's own clusters, caches and settings must play no part.
        command.env_clear().envs(std::env::var_os("PATH").map(|path| ("PATH", path)));
        command.env("HOME", self.dir()).env("KUBECONFIG", self.dir().join("kubeconfig"));
        self.within(|| tool::run(command.args(arguments)))
    }
}
