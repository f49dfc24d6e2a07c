//! qemu-storage-daemon with a vhost-user-blk export of a file. Tests check that it passes them too,
//! and benchmarks compare nebd with it.

use crate::process::Process;
use crate::{Tool, vhost, wait_until};
use std::ffi::OsString;
use std::path::{Path, PathBuf};

/// Options of the export.
#[derive(Clone, Copy, Debug)]
pub struct DaemonOptions {
    /// Refuse writes.
    pub read_only: bool,
    /// Virtqueues.
    pub queues: u16,
}

/// A running daemon with one export. Dropping it kills it.
#[derive(Debug)]
pub struct StorageDaemon {
    /// The process.
    pub process: Process,
    /// The socket for the guest's front-end.
    pub socket: PathBuf,
}

impl StorageDaemon {
    /// Starts a daemon in `dir` and waits until it listens. It serves `file` without the page
    /// cache, with io_uring and in its own thread. It does not lock the file, so that others may
    /// use the file while this daemon is idle.
    ///
    /// # Errors
    /// If it is not installed, or does not start.
    pub fn start(
        dir: &Path,
        name: &str,
        file: &Path,
        serving: DaemonOptions,
    ) -> anyhow::Result<Self> {
        let file = file.display();
        let image = format!(
            "driver=file,filename={file},cache.direct=on,aio=io_uring,discard=unmap,locking=off"
        );
        Self::start_on(dir, name, &image, serving)
    }

    /// As [`StorageDaemon::start`], on an image that is described like QEMU's `--blockdev`, without
    /// `node-name` and `read-only`.
    ///
    /// # Errors
    /// If it is not installed, or does not start.
    pub fn start_on(
        dir: &Path,
        name: &str,
        image: &str,
        serving: DaemonOptions,
    ) -> anyhow::Result<Self> {
        let socket = dir.join(format!("{name}.sock"));
        // That of an earlier daemon.
        let _ = std::fs::remove_file(&socket);

        let read_only = if serving.read_only { "on" } else { "off" };
        let writable = if serving.read_only { "off" } else { "on" };
        let arguments = [
            "--blockdev".into(),
            format!("{image},node-name=disk,read-only={read_only}"),
            "--object".into(),
            "iothread,id=thread".into(),
            "--export".into(),
            format!(
                "type=vhost-user-blk,id=export,node-name=disk,addr.type=unix,addr.path={},\
                 writable={writable},num-queues={},iothread=thread",
                socket.display(),
                serving.queues
            ),
        ];

        let binary = PathBuf::from(
            Tool::new("sh").args(["-c", "command -v qemu-storage-daemon"]).run()?.trim(),
        );
        let mut process = Process::new(name, binary, arguments.map(OsString::from).to_vec(), dir);
        process.start()?;
        let mut daemon = Self { process, socket };
        daemon.wait_until_listening()?;
        Ok(daemon)
    }

    /// Kills it, starts it again, and waits until it listens.
    ///
    /// # Errors
    /// If it does not start.
    pub fn restart(&mut self) -> anyhow::Result<()> {
        self.process.kill9()?;
        // The daemon does not replace an existing socket.
        let _ = std::fs::remove_file(&self.socket);
        self.process.start()?;
        self.wait_until_listening()
    }

    fn wait_until_listening(&mut self) -> anyhow::Result<()> {
        let (process, socket) = (&mut self.process, &self.socket);
        wait_until("qemu-storage-daemon to listen", vhost::START_LIMIT, || {
            process.assert_running()?;
            vhost::answers(socket).map(Some)
        })
    }
}
