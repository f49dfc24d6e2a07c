//! Does what `spline-nbds.socket` does, on a host without systemd: starts a process for each
//! connection, within the same limits.
//!
//! Called by `main`. It reads nothing from clients, and their processes outlive it. Must not know:
//! TLS, NBD.

use anyhow::Context;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::io::Errno;
use spline_process::readiness;
use spline_process::signals::Stop;
use std::io::ErrorKind;
use std::net::{IpAddr, SocketAddr, TcpListener};
use std::num::NonZeroUsize;
use std::os::fd::OwnedFd;
use std::process::{Child, Command};
use std::time::Duration;

/// How long a process that has ended may stay a zombie.
const REAP_EVERY: Timespec = Timespec { tv_sec: 1, tv_nsec: 0 };
/// Pause after accepting failed. It fails when the host lacks memory or descriptors, which lasts a
/// while.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);

/// How many processes may run. `spline-nbds.socket` has the same numbers, and their reasons.
#[derive(clap::Args, Clone, Copy, Debug)]
pub struct Limits {
    /// Most connections at a time
    #[arg(long, requires = "listen", default_value = "512", value_name = "COUNT")]
    max_connections: NonZeroUsize,
    /// Most connections from one address
    #[arg(long, requires = "listen", default_value = "64", value_name = "COUNT")]
    max_connections_per_source: NonZeroUsize,
}

impl Limits {
    /// The flag that forbids one more connection from `source`.
    fn reached(self, running: &[(IpAddr, Child)], source: IpAddr) -> Option<&'static str> {
        let of_source = running.iter().filter(|(other, _)| *other == source).count();
        if of_source >= self.max_connections_per_source.get() {
            return Some("--max-connections-per-source");
        }
        (running.len() >= self.max_connections.get()).then_some("--max-connections")
    }
}

/// Runs `command` for each connection, which becomes its standard input, until a signal asks this
/// process to end.
///
/// # Errors
/// If it can not listen.
pub fn run(
    address: SocketAddr,
    limits: Limits,
    command: impl Fn() -> Command,
) -> anyhow::Result<()> {
    let stop = Stop::install()?;
    let listener = TcpListener::bind(address)
        .with_context(|| format!("can not listen, see --listen: address={address}"))?;
    listener.set_nonblocking(true)?;
    let _announced = readiness::announce(&format!("nbds://{}", listener.local_addr()?), None)?;

    let mut running: Vec<(IpAddr, Child)> = Vec::new();
    loop {
        let mut watched =
            [PollFd::new(&stop, PollFlags::IN), PollFd::new(&listener, PollFlags::IN)];
        match poll(&mut watched, (!running.is_empty()).then_some(&REAP_EVERY)) {
            Ok(_) if !watched[0].revents().is_empty() => return Ok(()),
            Ok(_) | Err(Errno::INTR) => {}
            Err(error) => return Err(error).context("can not wait for clients"),
        }
        running.retain_mut(|(_, child)| matches!(child.try_wait(), Ok(None)));
        let (socket, address) = match listener.accept() {
            Ok((socket, peer)) => (socket, peer.ip().to_canonical()),
            Err(error)
                if matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::ConnectionAborted) =>
            {
                continue;
            }
            Err(error) => {
                tracing::warn!(%error, "can not accept a client");
                std::thread::sleep(ACCEPT_PAUSE);
                continue;
            }
        };
        if let Some(limit) = limits.reached(&running, address) {
            tracing::warn!(%address, limit, "too many connections, client is turned away");
            continue;
        }
        match command().stdin(OwnedFd::from(socket)).spawn() {
            Ok(child) => running.push((address, child)),
            Err(error) => tracing::error!(%error, "can not start the process of a client"),
        }
    }
}
