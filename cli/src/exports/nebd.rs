//! Starting `spline-nebd` as a process of its own, and waiting until it serves.
//!
//! Called by `exports` and by `dev`. Knows: nebd's flags, its [`status`] files and its log. Must
//! not know: links, sessions, the cluster.

pub(crate) mod detached;
pub(crate) mod files;
pub(crate) mod last_error;
pub(crate) mod status;

use crate::exports::nbd_client::NbdAddress;
use crate::ui::wait::{LOOK_EVERY, Wait};
use anyhow::{Context, bail};
use spline_atomic_file::links;
use spline_nbd_device::Device;
use spline_process::unix_listener::is_listened_on;
use status::{ExportStatus, Kind};
use std::fmt;
use std::fs::File;
use std::io;
use std::net::SocketAddr;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

/// Everybody may read a nebd's log, like its status file.
const LOG_MODE: u32 = 0o644;

/// Sleeps between two checks of a wait that has `begun`. Many commands may wait at once, and must
/// leave a slow host's processors to the nebds.
pub(crate) fn pause(begun: Instant) {
    std::thread::sleep((begun.elapsed() / 16).max(LOOK_EVERY));
}

/// What one nebd process serves, and where.
#[derive(Clone, Debug)]
pub(crate) struct NebdSpec {
    /// The volume; also the export's name.
    pub(crate) volume: String,
    /// Link socket of the gateway.
    pub(crate) gateway: PathBuf,
    /// How clients connect.
    pub(crate) listen: Listen,
    /// Refuse writes.
    pub(crate) read_only: bool,
    /// Others may write as well.
    pub(crate) shared: bool,
    /// Take the volume from another gateway.
    pub(crate) force: bool,
    /// Wait for the volume, as the destination of a migration.
    pub(crate) migrate: bool,
    /// The user as which the process runs.
    pub(crate) user: Option<String>,
    /// Address of the metrics page. Port 0 selects a free port.
    pub(crate) metrics: Option<SocketAddr>,
    /// Directory of the status files.
    pub(crate) runtime_dir: PathBuf,
    /// Path of the log.
    pub(crate) log: PathBuf,
}

/// The clients of a nebd, and where they connect.
#[derive(Clone, Debug)]
pub(crate) enum Listen {
    /// NBD clients.
    Nbd(NbdAddress),
    /// A virtual machine.
    Vhost(VhostDevice),
    /// This host's kernel.
    Device(Device),
}

/// Where the user lets a nebd listen for plain NBD. nebd refuses any other address.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Exposure {
    /// Unix sockets and loopback.
    ThisHost,
    /// Any address.
    Insecure,
}

/// A vhost-user-blk device.
#[derive(Clone, Debug)]
pub(crate) struct VhostDevice {
    /// Where QEMU connects.
    pub(crate) socket: PathBuf,
    /// Queues that the guest may use.
    pub(crate) queues: u16,
    /// Threads that serve the queues; `None`: nebd decides.
    pub(crate) threads: Option<u16>,
    /// Its serial number; `None`: the volume's name.
    pub(crate) serial: Option<String>,
}

impl Listen {
    /// How guests see the volume.
    pub(crate) fn kind(&self) -> Kind {
        match self {
            Self::Nbd(_) => Kind::Nbd,
            Self::Vhost(_) => Kind::Vhost,
            Self::Device(_) => Kind::Device,
        }
    }

    fn flags(&self, command: &mut Command) {
        match self {
            Self::Nbd(NbdAddress::Unix(path)) => _ = command.arg("--listen-unix").arg(path),
            Self::Nbd(NbdAddress::Tcp(address)) => {
                _ = command.arg("--listen-tcp").arg(address.to_string())
            }
            Self::Device(device) => _ = command.arg("--nbd-device").arg(device.to_string()),
            Self::Vhost(device) => {
                command.arg("--vhost-socket").arg(&device.socket);
                command.arg("--vhost-queues").arg(device.queues.to_string());
                if let Some(threads) = device.threads {
                    command.arg("--vhost-threads").arg(threads.to_string());
                }
                if let Some(serial) = &device.serial {
                    command.arg("--serial").arg(serial);
                }
            }
        }
    }
}

impl fmt::Display for Listen {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Nbd(address) => address.fmt(f),
            Self::Vhost(device) => write!(f, "{}", device.socket.display()),
            Self::Device(device) => device.fmt(f),
        }
    }
}

/// A nebd that was started.
#[derive(Debug)]
pub(crate) struct NebdProcess {
    /// The process.
    pub(crate) child: Child,
    /// Bytes that its log had before.
    log_start: u64,
}

impl NebdSpec {
    /// Opens the log; creates it if it does not exist.
    ///
    /// # Errors
    /// If this user may not write to it.
    pub(crate) fn open_log(&self) -> anyhow::Result<File> {
        // Every nebd may write to the directory, so this follows no link and waits for no pipe.
        let mut options = File::options();
        options.create(true).append(true).mode(LOG_MODE);
        let log = links::open(options.custom_flags(libc::O_NOFOLLOW | libc::O_NONBLOCK), &self.log);
        log.with_context(|| format!("can not write the log of nebd: path={}", self.log.display()))
    }

    /// Starts the process, detached from this one, so that neither a Ctrl-C nor a lock held here
    /// affects the guest's disk.
    ///
    /// # Errors
    /// If the binary is not found or can not be started.
    pub(crate) fn spawn(&self, reach: Exposure) -> anyhow::Result<NebdProcess> {
        let binary = binary("spline-nebd")?;
        let log = self.open_log()?;
        let log_start = log.metadata()?.len();

        let mut command = Command::new(&binary);
        command.arg("--volume").arg(&self.volume);
        command.arg("--gateway-socket").arg(&self.gateway);
        self.listen.flags(&mut command);
        command.args((reach == Exposure::Insecure).then_some("--allow-insecure"));
        command.args(self.read_only.then_some("--read-only"));
        command.args(self.shared.then_some("--shared"));
        command.args(self.force.then_some("--force"));
        command.args(self.migrate.then_some("--migrate"));
        if let Some(user) = &self.user {
            command.arg("--user").arg(user);
        }
        if let Some(address) = self.metrics {
            command.arg("--metrics-listen").arg(address.to_string());
        }
        command.arg("--runtime-dir").arg(&self.runtime_dir);

        command.stdin(Stdio::null()).stdout(log.try_clone()?).stderr(log);
        detached::detach(&mut command);
        let child = command
            .spawn()
            .with_context(|| format!("can not start nebd: path={}", binary.display()))?;
        Ok(NebdProcess { child, log_start })
    }

    /// Waits until the export serves, and returns its status. Gives up when the process ends, when
    /// `limit` has passed, or when `is_given_up` returns true.
    ///
    /// # Errors
    /// Why the export does not serve, in nebd's words.
    pub(crate) fn wait_until_serving(
        &self,
        started: &mut NebdProcess,
        limit: Duration,
        is_given_up: impl Fn() -> bool,
    ) -> anyhow::Result<ExportStatus> {
        let begun = Instant::now();
        let (gateway, log) = (self.gateway.display(), self.log.display());
        let last_words = || last_error::of(&self.log, started.log_start);

        loop {
            if let Some(status) = started.child.try_wait()? {
                match last_words() {
                    words if words.is_empty() => {
                        bail!("nebd ended at its start: {status} log={log}")
                    }
                    words => bail!("volume can not be exported: {words} gateway={gateway}"),
                }
            }
            let export = status::read(&self.runtime_dir, self.listen.kind(), &self.volume);
            if let Some(found) =
                export.filter(|export| export.alive && export.pid == started.child.id())
            {
                return Ok(found);
            }
            if begun.elapsed() >= limit {
                // Only checked at the end, because the gateway may be starting at the same time as
                // the export.
                if let Ok(false) = is_listened_on(&self.gateway) {
                    bail!(
                        "no gateway listens there, start it or choose another socket with \
                         --gateway: gateway={gateway}"
                    );
                }
                bail!(
                    "nebd does not serve yet: waited={}s {} log={log}",
                    limit.as_secs(),
                    last_words()
                );
            }
            if is_given_up() {
                bail!(
                    "interrupted before the export served, its process is stopped: volume={}",
                    self.volume
                );
            }
            pause(begun);
        }
    }

    /// The export's address: an NBD URI, or the path of a socket.
    pub(crate) fn address(&self) -> String {
        match &self.listen {
            Listen::Nbd(address) => address.uri(&self.volume),
            Listen::Vhost(_) | Listen::Device(_) => self.listen.to_string(),
        }
    }
}

/// The program `name` beside this binary, else in `PATH`.
pub(crate) fn binary(name: &str) -> anyhow::Result<PathBuf> {
    let own = std::env::current_exe().context("can not find the path of this program")?;
    let beside = own.with_file_name(name);
    if beside.is_file() {
        return Ok(beside);
    }
    let path = std::env::var_os("PATH").unwrap_or_default();
    match std::env::split_paths(&path).map(|dir| dir.join(name)).find(|file| file.is_file()) {
        // Made absolute, because nebd starts in another directory.
        Some(found) => Ok(std::path::absolute(found)?),
        None => {
            bail!("{name} is neither beside this program nor in PATH: looked={}", beside.display())
        }
    }
}

/// Whether the process with this id is running. A zombie is not.
pub(crate) fn is_alive(pid: u32) -> bool {
    let Some(process) = i32::try_from(pid).ok().and_then(rustix::process::Pid::from_raw) else {
        return false;
    };
    // "id (name) state …", and a name may hold anything. The file may be hidden from this user.
    let stat = std::fs::read_to_string(Path::new("/proc").join(pid.to_string()).join("stat"))
        .unwrap_or_default();
    let has_ended = stat.rsplit_once(") ").is_some_and(|(_, rest)| rest.starts_with(['Z', 'X']));
    !has_ended && rustix::process::test_kill_process(process) != Err(rustix::io::Errno::SRCH)
}

/// Asks a process to exit (SIGTERM), and kills it (SIGKILL) if it has not exited after `limit`.
///
/// # Errors
/// If the process may not be signalled.
pub(crate) fn stop(pid: u32, limit: Duration, mut ended: impl FnMut() -> bool) -> io::Result<()> {
    let Some(target) = i32::try_from(pid).ok().and_then(rustix::process::Pid::from_raw) else {
        return Err(io::ErrorKind::InvalidInput.into());
    };
    let wait = Wait::at_most(limit);
    rustix::process::kill_process(target, rustix::process::Signal::TERM)?;
    while !ended() {
        if !wait.goes_on_blocking() {
            rustix::process::kill_process(target, rustix::process::Signal::KILL)?;
            return Ok(());
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_gateway_that_does_not_listen_is_named() {
        let dir = tempfile::tempdir().expect("temporary directory");
        let spec = NebdSpec {
            gateway: "/nowhere/gateway.sock".into(),
            runtime_dir: dir.path().into(),
            log: dir.path().join("log"),
            ..crate::exports::tests::spec(Listen::Nbd(NbdAddress::Unix(dir.path().join("a.sock"))))
        };
        let child = Command::new("sleep").arg("60").spawn().expect("starts");
        let mut started = NebdProcess { child, log_start: 0 };
        let refused = spec
            .wait_until_serving(&mut started, Duration::ZERO, || false)
            .expect_err("no gateway");
        started.child.kill().expect("ends");
        started.child.wait().expect("ends");
        assert!(refused.to_string().contains("no gateway listens there"), "{refused}");
        assert!(refused.to_string().contains("gateway=/nowhere/gateway.sock"), "{refused}");
    }

    #[test]
    fn life_is_told_from_death() {
        assert!(is_alive(std::process::id()));
        let mut child = Command::new("true").spawn().expect("starts");
        let deadline = Instant::now() + Duration::from_secs(20);
        while is_alive(child.id()) {
            assert!(
                Instant::now() < deadline,
                "one that ended and was not waited for counts as alive"
            );
            std::thread::yield_now();
        }
        child.wait().expect("ends");
        assert!(!is_alive(child.id()));
    }
}
