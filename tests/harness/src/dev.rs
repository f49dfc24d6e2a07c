//! Runs `spline dev`: a whole cluster in one process, and the nebd of its export.

use crate::{Tool, binaries, tool, wait_until};
use anyhow::{Context, ensure};
use rustix::process::Signal;
use serde_json::Value;
use std::io::{BufRead, BufReader};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::time::Duration;

/// Time limit for a start or a stop, which normally take far less.
pub const DEV_LIMIT: Duration = Duration::from_secs(90);

/// A running `spline dev`, and its output. Dropping it asks it to stop, then kills it.
#[derive(Debug)]
pub struct Dev {
    child: Child,
    /// Its output until it was ready.
    pub said: String,
}

impl Dev {
    /// Starts it in `dir` with additional `flags`, and waits for a line that ends with `last`.
    ///
    /// # Errors
    /// If it ends before that.
    pub fn start_until(dir: &Path, flags: &[&str], last: &str) -> anyhow::Result<Self> {
        // `spline dev` expects the binary of nebd in its own directory.
        binaries::find("spline-nebd")?;
        let mut command = Command::new(binaries::find("spline")?);
        let mut child =
            command.arg("dev").args(flags).arg("--dir").arg(dir).stdout(Stdio::piped()).spawn()?;
        let mut lines = BufReader::new(child.stdout.take().context("piped")?).lines();
        let mut dev = Self { child, said: String::new() };
        while !dev.said.trim_end().ends_with(last) {
            dev.said += &(lines.next().context("spline dev ended before it was ready")?? + "\n");
        }
        Ok(dev)
    }

    /// Starts it in `dir`, with output for programs.
    ///
    /// # Errors
    /// If it does not become ready.
    pub fn start(dir: &Path) -> anyhow::Result<Self> {
        Self::start_until(dir, &["--json"], "}")
    }

    /// A value from its output for programs, such as `uri`.
    ///
    /// # Errors
    /// If the output does not contain it.
    pub fn fact(&self, name: &str) -> anyhow::Result<String> {
        let properties: Value = serde_json::from_str(&self.said)?;
        Ok(properties[name].as_str().with_context(|| format!("no such fact: {name}"))?.to_owned())
    }

    /// The URI of its disk.
    ///
    /// # Errors
    /// If the output does not contain it.
    pub fn uri(&self) -> anyhow::Result<String> {
        self.fact("uri")
    }

    /// The socket of its disk.
    ///
    /// # Errors
    /// If the output does not contain it.
    pub fn socket(&self) -> anyhow::Result<PathBuf> {
        let uri = self.uri()?;
        Ok(uri.split_once("socket=").with_context(|| format!("no socket in {uri}"))?.1.into())
    }

    /// The ids of its process and of the processes that it has started.
    ///
    /// # Errors
    /// If it has ended.
    pub fn pids(&self) -> anyhow::Result<Vec<u32>> {
        let mut pids = vec![self.child.id()];
        for thread in std::fs::read_dir(format!("/proc/{}/task", self.child.id()))? {
            let children =
                std::fs::read_to_string(thread?.path().join("children")).unwrap_or_default();
            pids.extend(children.split_whitespace().filter_map(|pid| pid.parse::<u32>().ok()));
        }
        Ok(pids)
    }

    /// Runs a qemu-io command on its disk.
    ///
    /// # Errors
    /// The output of qemu-io.
    pub fn qemu_io(&self, command: &str) -> anyhow::Result<()> {
        let said = Tool::new("qemu-io").args(["-f", "raw", "-c", command, &self.uri()?]).run()?;
        ensure!(!said.contains("failed"), "{said}");
        Ok(())
    }

    /// The command `spline`, with the addresses of this cluster in its environment.
    ///
    /// # Errors
    /// If the output does not contain them.
    pub fn command(&self) -> anyhow::Result<Command> {
        let mut command = Command::new(binaries::find("spline")?);
        for (variable, fact) in [
            ("SPLINE_MDS", "mds"),
            ("SPLINE_GATEWAY", "gateway"),
            ("SPLINE_GATEWAY_ADMIN", "gateway_admin"),
            ("SPLINE_RUNTIME_DIR", "runtime_dir"),
            ("SPLINE_KEY_DIR", "key_dir"),
        ] {
            command.env(variable, self.fact(fact)?);
        }
        Ok(command)
    }

    /// Runs `spline` for its cluster and returns the output.
    ///
    /// # Errors
    /// If it fails.
    pub fn spline(&self, arguments: &[&str]) -> anyhow::Result<Value> {
        tool::json(self.command()?.args(arguments).arg("--json"))
    }

    /// Sends it a signal.
    ///
    /// # Errors
    /// Those of the system.
    pub fn signal(&self, signal: Signal) -> anyhow::Result<()> {
        crate::process::signal(self.child.id(), signal)
    }

    /// Returns its exit status if it has ended.
    ///
    /// # Errors
    /// Those of the system.
    pub fn ended(&mut self) -> anyhow::Result<Option<ExitStatus>> {
        Ok(self.child.try_wait()?)
    }

    /// Sends it a signal and waits until it has ended.
    ///
    /// # Errors
    /// If it does not end.
    pub fn end(&mut self, signal: Signal) -> anyhow::Result<ExitStatus> {
        self.signal(signal)?;
        wait_until("spline dev to end", DEV_LIMIT, || self.ended())
    }
}

impl Drop for Dev {
    fn drop(&mut self) {
        if let Ok(None) = self.ended()
            && self.end(Signal::TERM).is_err()
        {
            let _ = self.child.kill();
        }
    }
}
