//! The supervisor: the process that keeps its privileges for one device.
//!
//! Started instead of nebd by `main`, if the config has an `nbd_device`. Starts nebd with its own
//! flags, and again whenever that dies. Must not know: the gateway, the protocol on the device's
//! socket. It trusts nothing that nebd says: whatever nebd asks affects only this device, which
//! shows nebd's data anyway.
//!
//! The device is disconnected when the supervisor is told to stop, unless somebody uses it. Then it
//! stays, and its requests wait for the next supervisor, so a restart of the service goes
//! unnoticed.

use super::{DATAGRAM_BYTES, Reply, Request};
use anyhow::{Context, bail, ensure};
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::io::Errno;
use rustix::net::{AddressFamily, SocketFlags, SocketType, socketpair};
use rustix::process::{Pid, Signal, configure_io_flusher_behavior, kill_process};
use spline_atomic_file::{Options, replace};
use spline_export::record::KnownSession;
use spline_link::fd_passing;
use spline_nbd_device::{Change, Device, DeviceGeometry, Kernel, RUN_DIR, backend, sees_all_users};
use spline_process::signals::Stop;
use std::cell::OnceCell;
use std::ffi::OsString;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::net::UnixStream;
use std::path::PathBuf;
use std::process::{Child, Command, ExitStatus, Stdio};
use std::time::{Duration, Instant};

/// The flag that tells nebd that its standard input leads to a supervisor.
pub const KEPT: &str = "--kept";
/// Pauses before a dead nebd is started again: at first, and at most. Requests of the device wait
/// meanwhile.
const PAUSES: (Duration, Duration) = (Duration::from_millis(10), Duration::from_secs(2));
/// A nebd that lived this long did not die of its start.
const SETTLED: Duration = Duration::from_secs(10);

/// Keeps `device` connected to a nebd that serves `volume`, until it is disconnected or this
/// process is told to stop.
///
/// # Errors
/// If the device can not be connected, or nebd ends before it ever served it.
pub fn keep(device: Device, volume: &str) -> anyhow::Result<()> {
    let stop = Stop::install()?.into_socket()?;
    // nebd inherits this: memory that it needs to serve the device must not wait for a file system
    // on the device.
    if let Err(error) = configure_io_flusher_behavior(true) {
        tracing::info!(%error, "nebd may wait for memory that its own device must free");
    }

    let supervisor = Supervisor {
        kernel: Kernel::open()?,
        device,
        backend: backend(volume),
        first: FirstAttach::default(),
    };
    supervisor.first.admit(serde_json::from_str(&supervisor.known()).ok())?;
    if let Some(taken) = device.taken().filter(|taken| taken.backend != supervisor.backend) {
        bail!("{device} is in use, choose another device: backend={:?}", taken.backend);
    }

    let mut pause = Duration::ZERO;
    let mut flags: Vec<OsString> = std::env::args_os().skip(1).collect();
    if !flags.iter().any(|flag| flag.to_string_lossy().starts_with("--volume")) {
        // Whatever the config says by the time nebd is started again.
        flags.extend(["--volume".into(), volume.into()]);
    }

    loop {
        if supervisor.is_attached() {
            // Only a new device begins a migration, even if the session of this one is forgotten.
            flags.retain(|flag| flag != "--migrate");
        }

        let (ours, theirs) =
            socketpair(AddressFamily::UNIX, SocketType::SEQPACKET, SocketFlags::CLOEXEC, None)?;
        let started = Instant::now();
        let mut nebd = start(&flags, &supervisor.known(), theirs)?;
        // A nebd that is started again must not take the volume from a gateway that got it
        // meanwhile.
        flags.retain(|flag| flag != "--force");
        let answered = supervisor.answer(&ours, &stop);
        if answered.is_err() || is_readable(&stop) {
            let left = supervisor.leave();
            // A nebd whose device was disconnected ends by itself too.
            signal(&nebd, Signal::TERM);
            nebd.wait()?;
            return answered.and(left);
        }
        let status = nebd.wait()?;
        if !supervisor.is_attached() {
            return ended(status);
        }
        tracing::warn!(%device, %status, "nebd ended, the device waits for the next one");
        pause = next_pause(pause, started.elapsed());
        if wait(&[&stop], Some(pause))? {
            return supervisor.leave();
        }
    }
}

/// The pause after a nebd that has lived for so long. Grows while each one dies at its start.
fn next_pause(last: Duration, lived: Duration) -> Duration {
    if lived >= SETTLED { PAUSES.0 } else { (last * 2).clamp(PAUSES.0, PAUSES.1) }
}

/// nebd has ended, and the device with it or before it was connected.
fn ended(status: ExitStatus) -> anyhow::Result<()> {
    if status.success() {
        return Ok(());
    }
    // nebd itself has told why.
    bail!("volume is not mapped, nebd ended: {status}")
}

fn start(flags: &[OsString], known: &str, asks: OwnedFd) -> anyhow::Result<Child> {
    let own = std::env::current_exe().context("find this program")?;
    // After an upgrade, the new program has the old one's path.
    let path = own.to_string_lossy();
    let program = path.strip_suffix(" (deleted)").map_or_else(|| own.clone(), PathBuf::from);
    let mut command = Command::new(&program);
    command.args(flags).arg(format!("{KEPT}={known}")).stdin(Stdio::from(asks));
    command.spawn().with_context(|| format!("start nebd: path={}", program.display()))
}

fn signal(process: &Child, signal: Signal) {
    let id = i32::try_from(process.id()).ok().and_then(Pid::from_raw);
    // It was not waited for, so the id is still its own.
    let _ = id.map(|id| kill_process(id, signal));
}

/// The identity of the volume that the device showed first, which nebd tells before it serves
/// anybody. The next nebd may open whatever the supervisor remembers, so no later word of a nebd
/// changes it.
#[derive(Default)]
struct FirstAttach(OnceCell<(u64, u64)>);

impl FirstAttach {
    fn admit(&self, known: Option<KnownSession>) -> anyhow::Result<()> {
        let is_same = known.is_none_or(|it| *self.0.get_or_init(|| it.identity) == it.identity);
        ensure!(is_same, "the device shows another volume, unmap it first");
        Ok(())
    }
}

struct Supervisor {
    first: FirstAttach,
    kernel: Kernel,
    device: Device,
    backend: String,
}

impl Supervisor {
    fn is_attached(&self) -> bool {
        self.device.taken().is_some_and(|taken| taken.backend == self.backend)
    }

    /// The file in which supervisors remember what the kernel knows, for the next supervisor of the
    /// device.
    fn memory(&self) -> PathBuf {
        PathBuf::from(RUN_DIR).join(format!("nbd{}.known", self.device.0))
    }

    /// What the kernel knows of the volume, as JSON. Empty for a device that is not connected.
    fn known(&self) -> String {
        let memory = self.is_attached().then(|| std::fs::read_to_string(self.memory()).ok());
        memory.flatten().unwrap_or_default()
    }

    /// Replaces that file at once, because this process may be killed at any time.
    fn remember(&self, known: KnownSession) -> std::io::Result<()> {
        std::fs::create_dir_all(RUN_DIR)?;
        replace(&self.memory(), &serde_json::to_vec(&known)?, Options::default())
    }

    /// Answers nebd until it has ended, or this process is told to stop.
    fn answer(&self, asks: &OwnedFd, stop: &UnixStream) -> anyhow::Result<()> {
        loop {
            wait(&[asks, stop], None)?;
            let mut bytes = [0; DATAGRAM_BYTES];
            let mut sockets = Vec::new();
            match fd_passing::receive(asks.as_fd(), &mut bytes, &mut sockets) {
                // nebd has ended, or was never able to ask.
                Ok(0) => return Ok(()),
                Ok(length) => {
                    let done = serde_json::from_slice(&bytes[..length])
                        .map_err(anyhow::Error::from)
                        .and_then(|ask| self.execute(ask, sockets.pop()));
                    let size = self.device.taken().map_or(0, |taken| taken.size);
                    let told = Reply { error: done.err().map(|error| format!("{error:#}")), size };
                    // If nebd has ended meanwhile, the next receive says so.
                    let _ = fd_passing::send(asks.as_fd(), &serde_json::to_vec(&told)?, &[]);
                }
                Err(error) if error.kind() == std::io::ErrorKind::WouldBlock => {}
                Err(error) if error.kind() == std::io::ErrorKind::ConnectionReset => return Ok(()),
                Err(error) => return Err(error).context("hear what nebd asks"),
            }
            if is_readable(stop) {
                return Ok(());
            }
        }
    }

    fn execute(&self, ask: Request, socket: Option<OwnedFd>) -> anyhow::Result<()> {
        match ask {
            Request::Attach { size, block, flags, dead_seconds, known } => {
                self.first.admit(known)?;
                let socket = socket.context("no socket came with it")?;

                // Comes first, so that a connected device never has the session of an earlier one.
                let is_foreign = self.device.taken().is_some_and(|it| it.backend != self.backend);
                if let Some(known) = known.filter(|_| !is_foreign) {
                    self.remember(known).with_context(|| {
                        format!("remember the session: path={}", self.memory().display())
                    })?;
                }

                if self.is_attached() {
                    // A shutdown that did not happen may have shortened the timeout.
                    for change in
                        [Change::DeadTimeout(dead_seconds), Change::Socket(socket.as_fd())]
                    {
                        self.kernel.change(self.device, &self.backend, change)?;
                    }
                } else {
                    let shape = DeviceGeometry { size, block, flags };
                    self.kernel.connect(
                        self.device,
                        shape,
                        dead_seconds,
                        &self.backend,
                        socket.as_fd(),
                    )?;
                }
                self.device.tune().with_context(|| format!("set the timer of {}", self.device))
            }
            Request::Resize(size) => {
                // A file system on a device that has become shorter is damaged.
                let now = self.device.taken().map_or(0, |taken| taken.size);
                if size > now {
                    self.kernel.change(self.device, &self.backend, Change::Size(size))?;
                }
                Ok(())
            }
        }
    }

    /// Disconnects the device, unless it may be in use.
    fn leave(&self) -> anyhow::Result<()> {
        if !self.is_attached() {
            return Ok(());
        }
        let device = self.device;
        match self.device.users().first() {
            Some(user) => {
                tracing::info!(
                    %device,
                    %user,
                    "device is in use and stays; its requests wait until the volume is mapped again"
                );
                Ok(())
            }
            None if sees_all_users() => Ok(self.kernel.disconnect(device)?),
            None => {
                tracing::info!(%device, "device stays, because a container does not see its users");
                Ok(())
            }
        }
    }
}

fn is_readable(socket: &UnixStream) -> bool {
    wait(&[socket], Some(Duration::ZERO)).unwrap_or(true)
}

/// Waits until one of the descriptors is readable or closed. Returns false if none is after
/// `limit`.
fn wait(descriptors: &[&dyn AsFd], limit: Option<Duration>) -> anyhow::Result<bool> {
    let mut watched: Vec<PollFd<'_>> = descriptors
        .iter()
        .map(|descriptor| PollFd::from_borrowed_fd(descriptor.as_fd(), PollFlags::IN))
        .collect();
    let limit = limit.map(Timespec::try_from).transpose()?;
    loop {
        match poll(&mut watched, limit.as_ref()) {
            Err(Errno::INTR) => {}
            ready => return Ok(ready? > 0),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_device_stays_with_its_first_volume() {
        let first = FirstAttach::default();
        let admits =
            |epoch, id| first.admit(Some(KnownSession { epoch, identity: (0, id) })).is_ok();
        assert_eq!([admits(1, 7), admits(2, 8), admits(2, 7)], [true, false, true]);
    }

    #[test]
    fn only_a_nebd_that_dies_at_its_start_is_waited_for_longer() {
        let mut pause = Duration::ZERO;
        let mut after = |lived| {
            pause = next_pause(pause, lived);
            pause.as_millis()
        };
        let at_once: Vec<u128> = (0..9).map(|_| after(Duration::ZERO)).collect();
        assert_eq!(at_once, [10, 20, 40, 80, 160, 320, 640, 1280, 2000]);
        assert_eq!((after(SETTLED), after(Duration::ZERO)), (10, 20));
    }
}
