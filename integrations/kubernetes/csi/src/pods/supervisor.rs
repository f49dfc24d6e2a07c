//! Keeps programs running, as the first process of a container.
//!
//! The kubelet would wait ten seconds and more before it restarts a container, and requests would
//! wait as long. The first process must also collect the orphans of others, such as each nebd.

use rustix::process::{Pid, Signal, WaitOptions, kill_process, wait};
use std::process::Command;
use std::time::{Duration, Instant};
use tokio::signal::unix::{SignalKind, signal};

/// Shortest and longest pause before a program is started again.
const PAUSES: (Duration, Duration) = (Duration::from_millis(50), Duration::from_secs(5));
/// A program that has lived this long did not die of its start.
const SETTLED: Duration = Duration::from_secs(10);
const STOP_POLL: Duration = Duration::from_millis(20);

struct Program {
    command: Command,
    pid: Option<Pid>,
    /// Its last start, or the next if it does not run.
    start: Instant,
    pause: Duration,
}

pub(super) struct Supervisor(Vec<Program>);

impl Supervisor {
    pub(super) fn new(commands: Vec<Command>) -> Self {
        let (start, pause) = (Instant::now(), Duration::ZERO);
        let program = |command| Program { command, pid: None, start, pause };
        Self(commands.into_iter().map(program).collect())
    }

    /// Runs for ever, and may be cancelled. Nothing else in this process may wait for a child.
    pub(super) async fn run(&mut self) -> anyhow::Result<()> {
        let mut ended = signal(SignalKind::child())?;
        loop {
            for (name, status) in self.collect() {
                tracing::warn!(name, status, "a program has ended, and is started again");
            }
            for program in self.0.iter_mut().filter(|program| program.pid.is_none()) {
                program.start_if_due()?;
            }

            let waiting = self.0.iter().filter(|program| program.pid.is_none());
            let next = waiting.map(|program| program.start).min();
            tokio::select! {
                _ = ended.recv() => {}
                () = tokio::time::sleep_until(next.unwrap_or_else(|| Instant::now() + SETTLED).into()) => {}
            }
        }
    }

    /// Stops the programs one after the other, the last first. The kubelet limits the wait.
    pub(super) async fn stop(&mut self) {
        while let Some(last) = self.0.last() {
            if let Some(pid) = last.pid {
                let _ = kill_process(pid, Signal::TERM);
            }
            while self.0.last().is_some_and(|last| last.pid.is_some()) {
                tokio::time::sleep(STOP_POLL).await;
                self.collect();
            }
            self.0.pop();
        }
    }

    /// Returns the programs that have ended, and how.
    fn collect(&mut self) -> Vec<(String, String)> {
        let mut ended = Vec::new();
        while let Ok(Some((pid, status))) = wait(WaitOptions::NOHANG) {
            let Some(program) = self.0.iter_mut().find(|it| it.pid == Some(pid)) else { continue };
            let has_settled = program.start.elapsed() > SETTLED;
            let pause = if has_settled { Duration::ZERO } else { program.pause * 2 };
            program.pause = pause.clamp(PAUSES.0, PAUSES.1);
            (program.pid, program.start) = (None, Instant::now() + program.pause);

            let status = std::os::unix::process::ExitStatusExt::from_raw(status.as_raw());
            ended.push((program.name(), std::process::ExitStatus::to_string(&status)));
        }
        ended
    }
}

impl Program {
    fn start_if_due(&mut self) -> anyhow::Result<()> {
        if self.start <= Instant::now() {
            let child = self.command.spawn();
            let child =
                child.map_err(|why| anyhow::anyhow!("can not start {}: {why}", self.name()))?;
            (self.pid, self.start) = (Some(Pid::from_child(&child)), Instant::now());
        }
        Ok(())
    }

    fn name(&self) -> String {
        self.command.get_program().to_string_lossy().into_owned()
    }
}
