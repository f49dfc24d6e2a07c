//! A nebd as a child process, and the socket to it.
//!
//! Used by the supervisors in `listener` and `subsystem`. Must not know what the messages mean.

use anyhow::{Context, ensure};
use rustix::net::{AddressFamily, Shutdown, SocketFlags, SocketType};
use serde::Serialize;
use serde::de::DeserializeOwned;
use spline_export::nvme::{self, MESSAGE_BYTES_MAX};
use spline_link::fd_passing;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::path::PathBuf;
use std::time::Duration;
use tokio::io::Interest;
use tokio::net::UnixStream;
use tokio::process::{Child, Command};
use tokio::time::timeout;

/// A nebd that takes or answers no order for so long hangs.
pub(crate) const ANSWER_LIMIT: Duration = Duration::from_secs(10);
/// Least time between two starts of one nebd.
pub(crate) const START_INTERVAL: Duration = Duration::from_secs(1);
/// Longest wait for a nebd to end.
const END_LIMIT: Duration = Duration::from_secs(5);

/// How nebds are started.
pub(crate) struct Program {
    path: PathBuf,
    pub(crate) gateway_socket: PathBuf,
    log_json: bool,
}

impl Program {
    /// The `spline-nebd` beside this program.
    pub(crate) fn find(gateway_socket: PathBuf, log_json: bool) -> anyhow::Result<Self> {
        let path = std::env::current_exe()?.with_file_name("spline-nebd");
        ensure!(path.is_file(), "install spline-nebd beside spline-nvme: path={}", path.display());
        Ok(Self { path, gateway_socket, log_json })
    }

    pub(crate) fn start_listener(&self) -> anyhow::Result<Nebd> {
        self.start(Command::new(&self.path).args(["--nvme", "listener"]))
    }

    pub(crate) fn start_subsystem(&self, volume: &str) -> anyhow::Result<Nebd> {
        let arguments = ["--nvme", "subsystem", "--volume", volume, "--gateway-socket"];
        self.start(Command::new(&self.path).args(arguments).arg(&self.gateway_socket))
    }

    fn start(&self, command: &mut Command) -> anyhow::Result<Nebd> {
        let (ours, theirs) = rustix::net::socketpair(
            AddressFamily::UNIX,
            SocketType::SEQPACKET,
            SocketFlags::CLOEXEC,
            None,
        )?;
        rustix::io::ioctl_fionbio(&ours, true)?;

        // Ctrl-C must reach only the portal, which moves its exports away first.
        command.process_group(0).kill_on_drop(true).env_remove("NOTIFY_SOCKET");
        let child = command.args(self.log_json.then_some("--log-json")).stdin(theirs).spawn();
        let child = child.with_context(|| format!("can not start {}", self.path.display()))?;
        Ok(Nebd { child, socket: UnixStream::from_std(ours.into())? })
    }
}

/// A running nebd. Dropping it kills it.
pub(crate) struct Nebd {
    child: Child,
    /// Of the type SEQPACKET. The stream only tells when it is ready.
    socket: UnixStream,
}

impl Nebd {
    pub(crate) async fn send(
        &self,
        order: &impl Serialize,
        fds: &[BorrowedFd<'_>],
    ) -> anyhow::Result<()> {
        let packet = nvme::encode(order)?;
        let send = || fd_passing::send(self.socket.as_fd(), &packet, fds);
        let sent = timeout(ANSWER_LIMIT, self.socket.async_io(Interest::WRITABLE, send)).await;
        sent.ok().context("it takes no orders")??;
        Ok(())
    }

    /// The next message, with its descriptor. None is lost if this is cancelled.
    pub(crate) async fn receive<T: DeserializeOwned>(
        &mut self,
    ) -> anyhow::Result<(T, Option<OwnedFd>)> {
        let receive = || {
            let (mut packet, mut fds) = (vec![0; MESSAGE_BYTES_MAX], Vec::new());
            let length = fd_passing::receive(self.socket.as_fd(), &mut packet, &mut fds)?;
            packet.truncate(length);
            Ok((packet, fds.pop()))
        };

        // Its helper processes may keep the socket open.
        let (packet, fd) = tokio::select! {
            status = self.child.wait() => anyhow::bail!("it has ended with {}", status?),
            received = self.socket.async_io(Interest::READABLE, receive) => received?,
        };
        ensure!(!packet.is_empty(), "it has ended");
        Ok((nvme::decode(&packet)?, fd))
    }

    /// Lets it end by itself, so that it gives its volume back.
    pub(crate) async fn stop(mut self) {
        if rustix::net::shutdown(&self.socket, Shutdown::Both).is_ok()
            && timeout(END_LIMIT, self.child.wait()).await.is_err()
        {
            tracing::warn!(pid = self.child.id(), "a nebd does not end, and is killed");
        }
    }
}
