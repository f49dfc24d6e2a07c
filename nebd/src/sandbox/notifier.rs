//! Reports that nebd is ready, by systemd's notify socket and the pid file, although it is confined
//! by then.
//!
//! Made by `main` before [`crate::sandbox::confinement`]. systemd listens to the main process only,
//! so nebd connects to it beforehand. A datagram socket can send to any other, so it is closed as
//! soon as it has been used. The [`porter`] renames and removes the pid file.

use crate::sandbox::porter;
use spline_process::environment;
use spline_process::readiness::{self, PidFile, ReadyGuard};
use std::ffi::OsStr;
use std::io;
use std::mem::ManuallyDrop;
use std::os::linux::net::SocketAddrExt;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::net::{SocketAddr, UnixDatagram};
use std::path::PathBuf;

const NOTIFY_SOCKET: &str = "NOTIFY_SOCKET";

/// What it takes to report. Dropping it removes the pid file.
#[derive(Debug)]
pub struct Notifier {
    systemd: Option<io::Result<UnixDatagram>>,
    /// The temporary and the final path of the pid file.
    pub pid_file: Option<(PathBuf, PathBuf)>,
    announced: Option<ReadyGuard>,
}

impl Notifier {
    /// Takes over the pid file and the notify socket.
    ///
    /// # Safety
    /// This process must have one thread only.
    pub unsafe fn new(pid_file: Option<PidFile>) -> Self {
        let systemd = environment::variable(NOTIFY_SOCKET).map(|name| connect(&name));
        // SAFETY: no other thread reads the environment.
        unsafe { std::env::remove_var(NOTIFY_SOCKET) };
        let pid_file =
            pid_file.map(ManuallyDrop::new).map(|file| (file.partial().into(), file.path().into()));
        Self { systemd, pid_file, announced: None }
    }

    /// Reports that `what` is served. Only the first call counts.
    ///
    /// # Errors
    /// If the pid file cannot be renamed.
    pub fn announce(&mut self, what: &str) -> io::Result<()> {
        if self.announced.is_some() {
            return Ok(());
        }
        match (&self.pid_file, porter::current()) {
            (Some(_), Some(porter)) => porter.publish_pid()?,
            (Some((from, to)), None) => std::fs::rename(from, to)?,
            (None, _) => {}
        }
        if let Some(Err(error)) = self.systemd.take().map(|socket| socket?.send(b"READY=1\n")) {
            tracing::warn!(%error, "systemd's notify socket does not answer, see NOTIFY_SOCKET");
        }
        self.announced = Some(readiness::announce(what, None)?);
        Ok(())
    }
}

impl Drop for Notifier {
    fn drop(&mut self) {
        if let Some((from, to)) = &self.pid_file
            && let Err(error) =
                porter::remove_file(if self.announced.is_some() { to } else { from })
        {
            tracing::debug!(%error, "pid file was not removed");
        }
    }
}

fn connect(name: &OsStr) -> io::Result<UnixDatagram> {
    let address = match name.as_bytes() {
        [b'@', name @ ..] => SocketAddr::from_abstract_name(name)?,
        _ => SocketAddr::from_pathname(name)?,
    };
    let socket = UnixDatagram::unbound()?;
    socket.connect_addr(&address)?;
    Ok(socket)
}
