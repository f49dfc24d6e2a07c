//! The servers with which Spline is compared, each on a unix socket: `nbdkit file` and `qemu-nbd`.

use anyhow::{Context, bail};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

/// A running server process; killed when dropped.
pub struct Peer {
    child: Child,
    socket: PathBuf,
    uri: String,
}

impl Peer {
    /// nbdkit's file plugin with `file`. It uses the page cache.
    ///
    /// # Errors
    /// If nbdkit is missing, or does not listen within ten seconds.
    pub fn nbdkit_file(file: &Path, socket: &Path) -> anyhow::Result<Self> {
        let mut command = Command::new("nbdkit");
        command.args(["-f", "-U"]).arg(socket).arg("file").arg(file);
        Self::start(command, socket)
    }

    /// qemu-nbd with `file`, direct IO and io_uring.
    ///
    /// # Errors
    /// If qemu-nbd is missing, or does not listen within ten seconds.
    pub fn qemu_nbd(file: &Path, socket: &Path) -> anyhow::Result<Self> {
        let mut command = Command::new("qemu-nbd");
        command
            .args(["--cache=none", "--aio=io_uring", "-f", "raw", "-t", "-e", "8", "-k"])
            .arg(socket)
            .arg(file);
        Self::start(command, socket)
    }

    fn start(mut command: Command, socket: &Path) -> anyhow::Result<Self> {
        let _ = std::fs::remove_file(socket);
        let name = command.get_program().to_string_lossy().into_owned();
        let child =
            command.stdin(Stdio::null()).spawn().with_context(|| format!("cannot start {name}"))?;
        let peer = Self {
            child,
            socket: socket.to_owned(),
            uri: format!("nbd+unix:///?socket={}", socket.display()),
        };
        let deadline = Instant::now() + Duration::from_secs(10);
        while std::os::unix::net::UnixStream::connect(&peer.socket).is_err() {
            if Instant::now() > deadline {
                bail!("{name} does not listen: socket={}", peer.socket.display());
            }
            std::thread::sleep(Duration::from_millis(20));
        }
        Ok(peer)
    }

    /// The socket on which it listens. The name of its export is empty.
    pub fn socket(&self) -> &Path {
        &self.socket
    }

    /// The NBD uri of its export.
    pub fn uri(&self) -> &str {
        &self.uri
    }

    /// Its process id, to measure its processor time.
    pub fn pid(&self) -> u32 {
        self.child.id()
    }
}

impl Drop for Peer {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
        let _ = std::fs::remove_file(&self.socket);
    }
}
