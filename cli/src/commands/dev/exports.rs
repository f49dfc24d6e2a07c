//! The nebd process of `spline dev`. It is started, watched, and restarted if it dies. One that
//! survived a crash of `spline dev` is kept.
//!
//! Called by `dev`. One thread owns it. Must not know what nebd does.

use crate::exports;
use crate::exports::nbd_client::NbdClient;
use crate::exports::nebd::status::{self, Kind};
use crate::exports::nebd::{self, Exposure, Listen, NebdSpec};
use anyhow::{Context, bail};
use std::path::Path;
use std::process::Child;
use std::sync::mpsc::{self, RecvTimeoutError, Sender};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

/// Time between two checks of the process. One that has died is restarted within this time.
const LOOK_EVERY: Duration = Duration::from_millis(100);
/// Shortest time between two starts of one process, so that one that dies at once does not use up a
/// processor.
const RESTART_PAUSE: Duration = Duration::from_secs(1);
/// Longest wait for a process to exit by itself.
const STOP_LIMIT: Duration = Duration::from_secs(10);

/// The watched process.
pub(crate) struct WatchedExport {
    stop: Sender<()>,
    watcher: JoinHandle<()>,
}

/// One nebd process.
enum Process {
    /// Started by this process.
    Child(Child),
    /// Started by an earlier process, and still running.
    Inherited(u32),
}

impl Process {
    fn id(&self) -> u32 {
        match self {
            Self::Child(child) => child.id(),
            Self::Inherited(pid) => *pid,
        }
    }

    /// Whether the process was told to exit. One that dies leaves its status file behind.
    fn was_ended(&mut self, spec: &NebdSpec) -> bool {
        match self {
            Self::Child(child) => {
                child.try_wait().is_ok_and(|status| status.is_some_and(|status| status.success()))
            }
            Self::Inherited(_) => status::read_all(&spec.runtime_dir, Kind::Nbd)
                .is_ok_and(|found| found.iter().all(|export| export.volume != spec.volume)),
        }
    }

    fn has_ended(&mut self) -> bool {
        match self {
            Self::Child(child) => !matches!(child.try_wait(), Ok(None)),
            Self::Inherited(pid) => !nebd::is_alive(*pid),
        }
    }
}

struct Export {
    spec: NebdSpec,
    process: Process,
    started: Instant,
}

impl WatchedExport {
    /// Starts a process for `spec`, or keeps an existing one. Returns when it serves.
    ///
    /// # Errors
    /// Why it does not serve within `limit`.
    pub(crate) fn start(spec: NebdSpec, limit: Duration) -> anyhow::Result<Self> {
        let mut export = Export::start(spec, limit)?;
        let (stop, stopped) = mpsc::channel();
        let watcher = std::thread::Builder::new().name("exports".into()).spawn(move || {
            while let Err(RecvTimeoutError::Timeout) = stopped.recv_timeout(LOOK_EVERY) {
                if !export.goes_on() {
                    return;
                }
            }
            export.stop();
        });
        Ok(Self { stop, watcher: watcher.context("can not start a thread")? })
    }

    /// Ends the process.
    pub(crate) fn stop(self) {
        drop(self.stop);
        let _ = self.watcher.join();
    }
}

/// Stops all processes that still serve from `runtime_dir`, because their data is about to be
/// deleted.
///
/// # Errors
/// If one can not be ended.
pub(crate) fn end_left_behind(runtime_dir: &Path) -> anyhow::Result<()> {
    for export in status::read_every(runtime_dir)?.into_iter().filter(|export| export.alive) {
        let pid = export.pid;
        nebd::stop(pid, STOP_LIMIT, || !nebd::is_alive(pid))
            .with_context(|| format!("can not stop nebd: volume={} pid={pid}", export.volume))?;
    }
    Ok(())
}

impl Export {
    fn start(spec: NebdSpec, limit: Duration) -> anyhow::Result<Self> {
        let Listen::Nbd(address) = &spec.listen else {
            bail!("not an NBD export: volume={}", spec.volume)
        };

        let kept = exports::serving(Kind::Nbd, &spec.volume, &spec.runtime_dir, limit)?;
        if let Some(kept) = kept
            && kept.nbd_addresses().any(|found| found == *address)
            && NbdClient::connect(address, &spec.volume, limit)
                .and_then(NbdClient::disconnect)
                .is_ok()
        {
            tracing::info!(
                volume = spec.volume,
                pid = kept.pid,
                "kept the nebd process of an earlier start"
            );
            return Ok(Self {
                process: Process::Inherited(kept.pid),
                spec,
                started: Instant::now(),
            });
        }

        let mut started = spec.spawn(Exposure::ThisHost)?;
        let served = spec.wait_until_serving(&mut started, limit, || false);
        let export = Self { process: Process::Child(started.child), spec, started: Instant::now() };
        match served {
            Ok(_) => Ok(export),
            Err(error) => {
                export.stop();
                Err(error)
            }
        }
    }

    /// Restarts the process if it has died. Returns false if somebody has stopped the export.
    fn goes_on(&mut self) -> bool {
        if !self.process.has_ended() || self.started.elapsed() < RESTART_PAUSE {
            return true;
        }
        if self.process.was_ended(&self.spec) {
            tracing::info!(volume = self.spec.volume, "export was stopped");
            return false;
        }
        tracing::error!(
            volume = self.spec.volume,
            pid = self.process.id(),
            "nebd died, it is restarted"
        );
        self.started = Instant::now();
        match self.spec.spawn(Exposure::ThisHost) {
            Ok(started) => self.process = Process::Child(started.child),
            Err(error) => tracing::error!(error = format!("{error:#}"), "nebd can not be started"),
        }
        true
    }

    fn stop(mut self) {
        if self.process.has_ended() {
            return;
        }
        let pid = self.process.id();
        if let Err(error) = nebd::stop(pid, STOP_LIMIT, || self.process.has_ended()) {
            tracing::warn!(pid, %error, "nebd could not be stopped");
        }
        if let Process::Child(child) = &mut self.process {
            let _ = child.wait();
        }
    }
}
