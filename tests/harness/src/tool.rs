//! Runs programs of other projects: qemu-img, qemu-io, nbdinfo, nbdcopy, fio.

use anyhow::{Context, bail};
use std::path::Path;
use std::process::Command;

/// A program of another project.
#[derive(Debug)]
pub struct Tool(Command);

impl Tool {
    /// The program `name`. `make tools` and `make system-tools` install the programs that tests
    /// use.
    pub fn new(name: &str) -> Self {
        Self(Command::new(name))
    }

    /// One job of fio on the NBD export at `uri`, with a report in JSON.
    pub fn fio(uri: &str) -> Self {
        let flags = "--output-format=json --ioengine=nbd --thread --name=job --group_reporting";
        Self::new("fio").args(flags.split(' ')).args([format!("--uri={uri}")])
    }

    /// Adds arguments.
    #[must_use]
    pub fn args<I: IntoIterator<Item = S>, S: AsRef<std::ffi::OsStr>>(
        mut self,
        arguments: I,
    ) -> Self {
        self.0.args(arguments);
        self
    }

    /// Runs it in `dir`, for tools that leave files behind.
    #[must_use]
    pub fn within(mut self, dir: &Path) -> Self {
        self.0.current_dir(dir);
        self
    }

    /// Runs it and returns its output.
    ///
    /// # Errors
    /// If it is not installed, or fails. The message contains all output.
    pub fn run(mut self) -> anyhow::Result<String> {
        run(&mut self.0)
    }

    /// Runs it and parses its output as JSON.
    ///
    /// # Errors
    /// As [`Tool::run`], and if it is not JSON.
    pub fn json(self) -> anyhow::Result<serde_json::Value> {
        let text = self.run()?;
        // fio may print notes before its report.
        let start = text.find(['{', '[']).unwrap_or(0);
        serde_json::from_str(&text[start..]).with_context(|| format!("not json: {text}"))
    }

    /// Runs a command that must fail. Returns all output.
    ///
    /// # Errors
    /// If it is not installed, or succeeds.
    pub fn fails(mut self) -> anyhow::Result<String> {
        let output =
            self.0.output().with_context(|| format!("can not run {:?}, see make tools", self.0))?;
        let said = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
        if output.status.success() {
            bail!("should have failed: {:?}\n{said}", self.0);
        }
        Ok(said)
    }
}

/// Runs a command and returns its standard output.
///
/// # Errors
/// If it can not be run, or fails. The message contains all output.
pub fn run(command: &mut Command) -> anyhow::Result<String> {
    let output =
        command.output().with_context(|| format!("can not run {command:?}, see make tools"))?;
    let text = String::from_utf8_lossy(&output.stdout).into_owned();
    if !output.status.success() {
        let said = text + &String::from_utf8_lossy(&output.stderr);
        bail!(Failed { command: format!("{command:?} {}", output.status), said });
    }
    Ok(text)
}

/// Runs a command and parses its standard output as JSON.
///
/// # Errors
/// As [`run`], and if it is not JSON.
pub fn json(command: &mut Command) -> anyhow::Result<serde_json::Value> {
    let text = run(command)?;
    serde_json::from_str(&text).with_context(|| format!("not json: {text:?}"))
}

/// A command that has failed, and what it has printed.
#[derive(Debug)]
pub(crate) struct Failed {
    command: String,
    pub(crate) said: String,
}

impl std::fmt::Display for Failed {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(formatter, "failed: {}\n{}", self.command, self.said)
    }
}
