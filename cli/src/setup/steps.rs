//! The changes that a command makes: each is shown, and made unless this is a dry run.
//!
//! Must not know what a file or a unit is for.

use super::program;
use crate::config_file;
use crate::exports::systemctl;
use crate::ui::output::Output;
use anyhow::{Context, ensure};
use serde::Serialize;
use std::fs::{self, File};
use std::path::Path;
use std::time::Duration;

/// The directory of the configs.
pub(crate) const CONFIG_DIR: &str = "/etc/spline";
/// Longest wait for systemd. It waits 90 s for a device, and a metadata server tries for 30 s to
/// join.
const UNIT_LIMIT: Duration = Duration::from_secs(120);

/// The flag of all commands that take steps.
#[derive(clap::Args, Clone, Copy, Debug)]
pub(crate) struct DryRun {
    /// Show the steps, but change nothing
    #[arg(long)]
    pub(crate) dry_run: bool,
}

/// The steps of one command.
#[derive(Serialize)]
pub(crate) struct Steps {
    dry_run: bool,
    steps: Vec<String>,
    #[serde(skip)]
    output: Output,
    #[serde(skip)]
    _lock: Option<File>,
}

impl Steps {
    /// For changes in the cluster only.
    pub(crate) fn new(DryRun { dry_run }: DryRun, output: Output) -> Self {
        Self { dry_run, steps: Vec::new(), output, _lock: None }
    }

    /// For changes on this host, which only one command makes at a time.
    pub(crate) fn on_host(flag: DryRun, trust_dir: &Path, output: Output) -> anyhow::Result<Self> {
        ensure!(
            trust_dir == Path::new(spline_trust::DEFAULT_DIR),
            "the installed services keep the host's key in {}, leave --trust-dir and \
             SPLINE_TRUST_DIR out: trust_dir={}",
            spline_trust::DEFAULT_DIR,
            trust_dir.display()
        );
        ensure!(rustix::process::geteuid().is_root(), "only root may set up a host, use sudo");
        ensure!(
            systemctl::knows("spline.target"),
            "this needs systemd and Spline's units: install the package, or run make install"
        );

        let lock = File::open(CONFIG_DIR).with_context(|| format!("path={CONFIG_DIR}"))?;
        lock.try_lock().ok().context("another command sets up this host, wait for its end")?;
        Ok(Self { _lock: Some(lock), ..Self::new(flag, output) })
    }

    pub(crate) fn is_dry_run(&self) -> bool {
        self.dry_run
    }

    /// Prints a warning, after which the command continues.
    pub(crate) fn warn(&self, warning: &str) {
        self.output.warn(warning);
    }

    /// Takes one step. A dry run returns `None`.
    pub(crate) async fn take<T>(
        &mut self,
        what: String,
        work: impl Future<Output = anyhow::Result<T>>,
    ) -> anyhow::Result<Option<T>> {
        self.steps.push(what.clone());
        if self.dry_run {
            return Ok(None);
        }
        if !self.output.json {
            eprintln!("- {what}");
        }
        work.await.map(Some).with_context(|| format!("can not {what}"))
    }

    /// Adds a step to a dry run that could not be prepared without the steps before it.
    pub(crate) fn plan(&mut self, what: String) {
        self.steps.push(what);
    }

    /// Runs a program.
    pub(crate) async fn run(
        &mut self,
        what: String,
        line: &[&str],
        limit: Duration,
    ) -> anyhow::Result<()> {
        self.take(what, program::run(line, limit)).await.map(drop)
    }

    /// Gives a file this text, durably and at once.
    pub(crate) async fn write(&mut self, path: &Path, text: &str) -> anyhow::Result<()> {
        if fs::read(path).is_ok_and(|found| found == text.as_bytes()) {
            return Ok(());
        }
        let work = async { Ok(config_file::replace(path, text)?) };
        self.take(format!("write {}", path.display()), work).await.map(drop)
    }

    /// As [`Self::write`], for a file that may have secrets: it keeps its owner and its mode.
    pub(crate) async fn edit(&mut self, path: &Path, text: &str) -> anyhow::Result<()> {
        let work = async { Ok(config_file::edit(path, text)?) };
        self.take(format!("write {}", path.display()), work).await.map(drop)
    }

    /// Deletes a file if it exists, and with `is_alone` its directory unless that has more.
    pub(crate) async fn delete(&mut self, path: &Path, is_alone: bool) -> anyhow::Result<()> {
        let mut rest = path.parent().filter(|_| is_alone).into_iter().flat_map(fs::read_dir);
        if !path.exists() && !rest.any(|mut entries| entries.next().is_none()) {
            return Ok(());
        }
        let work = async {
            Ok(if is_alone {
                config_file::delete_with_directory(path)
            } else {
                fs::remove_file(path)
            }?)
        };
        self.take(format!("delete {}", path.display()), work).await.map(drop)
    }

    /// Runs `systemctl` for one unit. An error quotes the end of the unit's log.
    pub(crate) async fn systemctl(
        &mut self,
        what: &str,
        arguments: &[&str],
        unit: &str,
    ) -> anyhow::Result<()> {
        let work = async {
            // An earlier step may have written the unit.
            program::run(&["systemctl", "daemon-reload"], UNIT_LIMIT).await?;
            let line = [&["systemctl"], arguments, &["--", unit]].concat();
            let Err(error) = program::run(&line, UNIT_LIMIT).await else { return Ok(()) };
            let log = program::last_log_lines(unit).await;
            anyhow::bail!("{error:#}\n{log}\nRemove the cause, and repeat the command")
        };
        self.take(format!("{what} {unit}"), work).await.map(drop)
    }

    /// Has a service run, now and after each boot.
    pub(crate) async fn enable_and_start(&mut self, unit: &str) -> anyhow::Result<()> {
        if program::is_enabled(unit).await? && program::is_active(unit).await? {
            return Ok(());
        }
        self.systemctl("enable and start", &["enable", "--now"], unit).await
    }

    /// Prints the result. As JSON, its fields stand beside those of the steps.
    pub(crate) fn finish(self, result: impl Serialize, text: &str) -> anyhow::Result<()> {
        let text = match &self.steps[..] {
            _ if !self.dry_run => text.to_owned(),
            [] => "nothing to do".to_owned(),
            all => format!("without --dry-run, this would:\n- {}", all.join("\n- ")),
        };
        self.print(result, text)
    }

    /// As [`Self::finish`], for a command that is a plan until `--yes`. The text follows the plan.
    pub(crate) fn finish_with_plan(self, result: impl Serialize, text: &str) -> anyhow::Result<()> {
        let text = match self.dry_run {
            true => format!("with --yes, this would:\n- {}\n{text}", self.steps.join("\n- ")),
            false => text.to_owned(),
        };
        self.print(result, text)
    }

    fn print(&self, result: impl Serialize, text: String) -> anyhow::Result<()> {
        #[derive(Serialize)]
        struct Report<'a, T> {
            #[serde(flatten)]
            steps: &'a Steps,
            #[serde(flatten)]
            result: T,
        }

        self.output.print(&Report { steps: self, result }, |_| text)
    }
}
