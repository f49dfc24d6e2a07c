//! A node that shares this machine's kernel, in namespaces and control groups of its own.

use super::scripts;
use crate::cluster::START_LIMIT;
use crate::network::Namespace;
use crate::{Process, Tool, wait_until};
use std::path::{Path, PathBuf};

/// The script that runs the node. Dropping it ends the node's processes, and with them its mounts.
#[derive(Debug)]
pub(super) struct HostNode {
    script: Process,
    /// Has the id of the parent of the node's first process.
    pid_file: PathBuf,
}

impl HostNode {
    pub(super) fn start(number: u8, switch: &Namespace, dir: &Path) -> anyhow::Result<Self> {
        let name = format!("node{number}");
        let arguments = [scripts::path("host_node.sh"), number.to_string()].map(Into::into);
        let arguments = [&arguments[..], &[dir.into()]].concat();

        let mut script = Process::new(&name, "sh".into(), arguments, dir);
        switch.attach(10 + number)?.within(|| script.start())?;
        Ok(Self { script, pid_file: dir.join(format!("{name}.pid")) })
    }

    pub(super) fn wait_for_boot(&mut self) -> anyhow::Result<()> {
        wait_until("a node to boot", START_LIMIT, || {
            let is_over = !self.script.is_running()? || self.script.log()?.contains("booted");
            Ok(is_over.then_some(()))
        })?;
        self.script.assert_running()
    }

    pub(super) fn shell(&mut self, script: &str) -> anyhow::Result<String> {
        self.script.assert_running()?;
        let parent = std::fs::read_to_string(&self.pid_file)?;
        let first = Tool::new("pgrep").args(["--parent", parent.trim()]).run()?;
        Tool::new("nsenter").args(["--all", "--target", first.trim(), "sh", "-ec", script]).run()
    }

    /// The script kills all processes of the node at once.
    pub(super) fn kill9(&mut self) -> anyhow::Result<()> {
        if self.script.is_running()? {
            self.script.terminate(START_LIMIT)?;
        }
        Ok(())
    }
}

impl Drop for HostNode {
    fn drop(&mut self) {
        if let Err(error) = self.kill9() {
            eprintln!("can not end a node: {error:#}\n{}", self.script.log_tail());
        }
    }
}
