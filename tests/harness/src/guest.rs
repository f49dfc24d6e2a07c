//! A Linux guest in QEMU. It runs `qemu/run-guest` with a script of the test.
//!
//! Test and script exchange lines: [`Guest::wait_for`] receives one, [`Guest::tell`] sends one. To
//! show for how long its disk stalls, a script prints `beat` after each answered request;
//! [`Guest::wait_for_beats`] and [`Guest::longest_gap`] evaluate that.

use crate::qmp::Qmp;
use crate::{Tool, wait_until};
use anyhow::{Context, bail, ensure};
use rustix::process::{Pid, Signal, kill_process};
use std::io::{BufRead, BufReader, Write};
use std::path::{Path, PathBuf};
use std::process::{Child, ChildStdin, Command, Stdio};
use std::sync::mpsc::{self, Receiver, RecvTimeoutError};
use std::time::{Duration, Instant};

/// Time limit for a line. An emulated guest boots in 10 s, but the machine may be busy with other
/// tests.
pub const GUEST_LIMIT: Duration = Duration::from_secs(180);
/// Time limit for run-guest to end.
const END_LIMIT: Duration = Duration::from_secs(20);
/// The guest is killed after this many seconds, whatever its test does.
const LIFE_SECONDS: &str = "3600";
/// The line that a script prints after each answered request.
const BEAT: &str = "beat";
/// The start of a line with which a script reports an error.
const FAILED: &str = "failed";
/// Messages of the kernel about problems with a disk or its file system.
const COMPLAINTS: [&str; 9] = [
    "I/O error",
    "critical target error",
    "critical medium error",
    "EXT4-fs error",
    "EXT4-fs warning",
    "orruption",
    "blocked for more than",
    "emounting filesystem read-only",
    "Connection timed out",
];
/// Lines of the console that are printed when a test fails.
const CONSOLE_TAIL_LINES: usize = 30;

/// A guest's hardware.
#[derive(Clone, Debug)]
pub struct Machine {
    /// Processors.
    pub cpus: u32,
    /// Sockets of vhost-user-blk devices and their number of queues: /dev/vda, /dev/vdb, ...
    pub disks: Vec<(PathBuf, u16)>,
    /// What it boots.
    pub boots: BootSource,
    /// Debian's release, which decides the kernel.
    pub suite: Suite,
    /// Its memory.
    pub memory_kib: u64,
    /// Whether that consists of huge pages, which the host must have.
    pub has_huge_pages: bool,
    /// Further arguments of QEMU.
    pub more: Vec<String>,
}

/// A release of Debian.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Suite {
    /// Debian 12, Linux 6.1.
    Bookworm,
    /// Debian 13, Linux 6.12.
    Trixie,
}

/// What a guest boots.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum BootSource {
    /// Linux with the programs of guest-image. Runs the script.
    Script,
    /// The file system on this disk. There is no script, only the console.
    Root(String),
    /// The boot loader of the first disk, started by QEMU's BIOS. There is no script, only the
    /// console.
    FirstDisk,
}

impl Machine {
    /// Two processors, and disks with these numbers of queues.
    pub fn new<'a>(disks: impl IntoIterator<Item = (&'a Path, u16)>) -> Self {
        let disks = disks.into_iter().map(|(socket, queues)| (socket.to_owned(), queues)).collect();
        Self {
            cpus: 2,
            disks,
            boots: BootSource::Script,
            suite: Suite::Bookworm,
            memory_kib: 512 << 10,
            has_huge_pages: false,
            more: Vec::new(),
        }
    }
}

/// A running guest. Dropping it kills it.
#[derive(Debug)]
pub struct Guest {
    child: Child,
    input: ChildStdin,
    lines: Receiver<(Instant, String)>,
    /// Lines of the script, without beats.
    said: Vec<String>,
    last_beat: Option<Instant>,
    longest_gap: Duration,
    console: PathBuf,
    errors: PathBuf,
    qmp: PathBuf,
}

/// Makes an image of `qemu/guest-image` unless it is there, and returns its path. That needs the
/// network, so a test calls this before it starts a guest in a [namespace](crate::network).
///
/// # Errors
/// Why it can not be made.
pub fn image(what: &str) -> anyhow::Result<PathBuf> {
    let recipe = concat!(env!("CARGO_MANIFEST_DIR"), "/../../qemu/guest-image");
    Ok(Tool::new(recipe).args([what]).run()?.trim().into())
}

impl Guest {
    /// Starts a guest that runs `script`. Its files are in `dir` and start with `name`.
    ///
    /// # Errors
    /// If it can not be started.
    pub fn start(dir: &Path, name: &str, machine: &Machine, script: &str) -> anyhow::Result<Self> {
        let file = |ending: &str| dir.join(format!("guest-{name}.{ending}"));
        let (console, errors, qmp) = (file("console"), file("errors"), file("qmp"));

        let program = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../qemu/run-guest");
        let mut command = Command::new(program);
        let suite = match machine.suite {
            Suite::Bookworm => "bookworm",
            Suite::Trixie => "trixie",
        };
        command.env("SPLINE_GUEST_SUITE", suite);
        command.args(["--timeout", LIFE_SECONDS, "--cpus", &machine.cpus.to_string()]);
        command.arg(format!("--memory={}K", machine.memory_kib));
        command.args(machine.has_huge_pages.then_some("--huge-pages"));
        command.args(machine.more.iter().map(|argument| format!("--qemu-argument={argument}")));
        command.arg("--serial").arg(&console).arg("--qmp").arg(&qmp);

        for (socket, queues) in &machine.disks {
            command.arg("--disk").arg(format!("{},queues={queues}", socket.display()));
        }
        match &machine.boots {
            BootSource::Root(device) => command.args(["--root", device]),
            BootSource::FirstDisk => command.arg("--boot"),
            BootSource::Script => {
                std::fs::write(file("sh"), script)?;
                command.arg(file("sh"))
            }
        };

        command
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(std::fs::File::create(&errors)?);
        let mut child = command.spawn().context("can not start run-guest")?;
        let input = child.stdin.take().context("piped")?;
        let output = BufReader::new(child.stdout.take().context("piped")?);

        let (sender, lines) = mpsc::channel();
        std::thread::spawn(move || {
            for line in output.lines().map_while(Result::ok) {
                if sender.send((Instant::now(), line)).is_err() {
                    break;
                }
            }
        });
        let (said, last_beat, longest_gap) = (Vec::new(), None, Duration::ZERO);
        Ok(Self { child, input, lines, said, last_beat, longest_gap, console, errors, qmp })
    }

    /// Waits until the script prints a line that starts with `start`, and returns the rest of the
    /// line.
    ///
    /// # Errors
    /// If the guest ends before that, or the script reports an error.
    pub fn wait_for(&mut self, start: &str) -> anyhow::Result<String> {
        let deadline = Instant::now() + GUEST_LIMIT;
        loop {
            let line =
                self.next_line(deadline).with_context(|| format!("waits for line={start:?}"))?;
            if let Some(rest) = line.strip_prefix(start) {
                return Ok(rest.trim().to_owned());
            }
        }
    }

    /// Sends a line to the script.
    ///
    /// # Errors
    /// If the guest has ended.
    pub fn tell(&mut self, line: &str) -> anyhow::Result<()> {
        writeln!(self.input, "{line}").with_context(|| self.shown("has ended"))
    }

    /// [`Guest::tell`] with `line`, then [`Guest::wait_for`] with `start`.
    ///
    /// # Errors
    /// As those.
    pub fn ask(&mut self, line: &str, start: &str) -> anyhow::Result<String> {
        self.tell(line)?;
        self.wait_for(start)
    }

    /// Reads all lines that have arrived. Returns the longest time between two beats since the last
    /// call, including the time since the last beat.
    ///
    /// # Errors
    /// As [`Guest::wait_for`].
    pub fn longest_gap(&mut self) -> anyhow::Result<Duration> {
        self.take_arrived()?;
        let open = self.last_beat.map_or(Duration::ZERO, |last| last.elapsed());
        Ok(std::mem::take(&mut self.longest_gap).max(open))
    }

    /// Waits for this many further beats.
    ///
    /// # Errors
    /// As [`Guest::wait_for`].
    pub fn wait_for_beats(&mut self, count: usize) -> anyhow::Result<()> {
        self.take_arrived()?;
        let deadline = Instant::now() + GUEST_LIMIT;
        for _ in 0..count {
            while self.next_line(deadline).context("waits for a beat")? != BEAT {}
        }
        Ok(())
    }

    /// Waits until the script has ended, and returns its output. The script must succeed, and the
    /// kernel must not report problems.
    ///
    /// # Errors
    /// The problem.
    pub fn finish(mut self) -> anyhow::Result<Vec<String>> {
        self.end()?;
        self.leave()
    }

    /// Like [`Guest::finish`], for a QEMU whose guest has moved to another one.
    ///
    /// # Errors
    /// The problem that script or kernel have reported here.
    pub fn leave(mut self) -> anyhow::Result<Vec<String>> {
        self.take_arrived()?;
        let console = self.console()?;
        let complaint =
            console.lines().find(|line| COMPLAINTS.iter().any(|word| line.contains(word)));
        ensure!(complaint.is_none(), self.shown(&format!("its kernel complained: {complaint:?}")));
        Ok(std::mem::take(&mut self.said))
    }

    /// Like [`Guest::finish`], for a guest whose kernel has reason to complain.
    ///
    /// # Errors
    /// If it does not end, or fails.
    pub fn wait_for_end(mut self) -> anyhow::Result<()> {
        self.end()
    }

    fn end(&mut self) -> anyhow::Result<()> {
        let status = wait_until("the guest to end", GUEST_LIMIT, || {
            self.take_arrived()?;
            Ok(self.child.try_wait()?)
        });
        let status = status.with_context(|| self.shown("does not end"))?;
        self.take_arrived()?;
        ensure!(status.success(), self.shown(&format!("ended: {status}")));
        Ok(())
    }

    /// Whether QEMU has ended, for whatever reason.
    pub(crate) fn has_ended(&mut self) -> anyhow::Result<bool> {
        Ok(self.child.try_wait()?.is_some())
    }

    /// The output of the kernel on the console.
    ///
    /// # Errors
    /// If there is none yet.
    pub fn console(&self) -> anyhow::Result<String> {
        Ok(String::from_utf8_lossy(&std::fs::read(&self.console)?).into_owned())
    }

    /// Waits until the console shows `text`.
    ///
    /// # Errors
    /// If it does not in time.
    pub fn wait_for_console(&mut self, text: &str) -> anyhow::Result<()> {
        let shown = wait_until(text, GUEST_LIMIT, || {
            let ended = self.child.try_wait()?.is_some();
            let shown = self.console()?.contains(text);
            Ok((shown || ended).then_some(shown))
        });
        let shown = shown.with_context(|| self.shown(&format!("did not show {text:?}")))?;
        ensure!(shown, self.shown(&format!("ended before it showed {text:?}")));
        Ok(())
    }

    /// A connection to its QEMU.
    ///
    /// # Errors
    /// If QEMU does not answer.
    pub fn qmp(&self) -> anyhow::Result<Qmp> {
        wait_until("qemu to listen", GUEST_LIMIT, || Qmp::connect(&self.qmp).map(Some))
            .with_context(|| self.shown("has no QEMU"))
    }

    fn next_line(&mut self, deadline: Instant) -> anyhow::Result<String> {
        match self.lines.recv_timeout(deadline.saturating_duration_since(Instant::now())) {
            Ok(line) => self.take(line),
            Err(RecvTimeoutError::Timeout) => bail!(self.shown("said nothing more")),
            Err(RecvTimeoutError::Disconnected) => bail!(self.shown("has ended")),
        }
    }

    /// Takes the lines that have arrived, without waiting for more.
    fn take_arrived(&mut self) -> anyhow::Result<()> {
        while let Ok(line) = self.lines.try_recv() {
            self.take(line)?;
        }
        Ok(())
    }

    fn take(&mut self, (at, line): (Instant, String)) -> anyhow::Result<String> {
        if line == BEAT {
            if let Some(last) = self.last_beat.replace(at) {
                self.longest_gap = self.longest_gap.max(at - last);
            }
            return Ok(line);
        }
        self.said.push(line.clone());
        ensure!(!line.starts_with(FAILED), self.shown("says that something failed"));
        Ok(line)
    }

    pub(crate) fn shown(&self, what: &str) -> String {
        let read = |path: &Path| {
            String::from_utf8_lossy(&std::fs::read(path).unwrap_or_default()).into_owned()
        };
        let console = read(&self.console);
        let lines: Vec<&str> = console.lines().collect();
        let tail = lines[lines.len().saturating_sub(CONSOLE_TAIL_LINES)..].join("\n");
        format!(
            "the guest {what}\n\
             ---- script ----\n\
             {}\n\
             ---- run-guest ----\n\
             {}\n\
             ---- console ----\n\
             {tail}",
            self.said.join("\n"),
            read(&self.errors)
        )
    }
}

impl Drop for Guest {
    fn drop(&mut self) {
        // Use a signal that run-guest can catch, so that it also ends QEMU and removes its
        // temporary files.
        if let Some(pid) = i32::try_from(self.child.id()).ok().and_then(Pid::from_raw)
            && let Ok(None) = self.child.try_wait()
        {
            let _ = kill_process(pid, Signal::TERM);
            let ended = wait_until("run-guest to end", END_LIMIT, || Ok(self.child.try_wait()?));
            if ended.is_err() {
                let _ = self.child.kill();
            }
        }
        let _ = self.child.wait();
        crate::process::keep_log(&self.console);
    }
}
