//! The unix socket on which links are accepted.
//!
//! Called by the gateway. Knows: whether systemd made the socket, whether another gateway uses it,
//! who may connect (owner and group). Must not know: what is sent over a link. Invariant: `bounded`
//! (the number of links is limited).

use crate::link::{self, Links};
use anyhow::Context;
use rustix::fs::{FlockOperation, Mode, OFlags, flock, open};
use spline_process::{socket_activation, unix_listener};
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::fs::FileTypeExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use tokio::net::UnixListener;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use tracing::{info, warn};

/// Most links at once: several for each of several hundred guests.
const LINKS_MAX: usize = 4096;
/// Owner and group may connect. A process that can connect can read and write every volume.
const SOCKET_MODE: u32 = 0o660;
/// Pause after a failed accept. Usually the process has reached its limit on open files, which
/// passes when a link ends.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);

/// A listening socket. Removes its file when dropped, unless systemd made the socket.
pub(crate) struct Listener {
    listener: UnixListener,
    path: PathBuf,
    /// systemd made the socket, and keeps it open when this gateway ends. nebds then wait in its
    /// backlog for the next gateway.
    is_systemds: bool,
    /// The lock of the socket. The kernel releases it when the process ends, however that happens.
    lock: OwnedFd,
    /// Another gateway listened here before, so nebds may be waiting for this one.
    is_awaited: bool,
}

/// A listening socket that is handed over to the next process of the gateway.
pub(crate) struct InheritedListener {
    pub(crate) socket: OwnedFd,
    /// The open file that holds the lock. Every process that has it holds the lock.
    pub(crate) lock: OwnedFd,
    pub(crate) is_systemds: bool,
}

impl Listener {
    /// Returns what another process needs to listen on the same socket. This one keeps listening
    /// too.
    pub(crate) fn pass(&self) -> io::Result<InheritedListener> {
        let socket = self.listener.as_fd().try_clone_to_owned()?;
        let lock = self.lock.try_clone()?;
        Ok(InheritedListener { socket, lock, is_systemds: self.is_systemds })
    }

    /// Listens on a socket that another process has handed over.
    pub(crate) fn adopt(path: &Path, passed: InheritedListener) -> io::Result<Self> {
        let InheritedListener { socket, lock, is_systemds } = passed;
        if !rustix::net::sockopt::socket_acceptconn(&socket)? {
            return Err(io::Error::new(io::ErrorKind::InvalidInput, "socket does not listen"));
        }
        let listener = std::os::unix::net::UnixListener::from(socket);
        listener.set_nonblocking(true)?;
        let listener = UnixListener::from_std(listener)?;
        // The nebds of links that could not be handed over will reconnect.
        Ok(Self { listener, path: path.to_owned(), is_systemds, lock, is_awaited: true })
    }

    /// Uses the socket that systemd has made for this process, or binds a new one. The file of a
    /// dead gateway's socket is replaced; a socket on which somebody listens is left alone.
    pub(crate) fn bind(path: &Path) -> anyhow::Result<Self> {
        let (lock, is_awaited) = hold(path)?;
        let (listener, is_systemds) = match socket_activation::take_unix_listener(path)? {
            Some(listener) => {
                info!(path = %path.display(), "socket from systemd is used");
                listener.set_nonblocking(true)?;
                (UnixListener::from_std(listener)?, true)
            }
            None => (bind_anew(path)?, false),
        };
        Ok(Self { listener, path: path.to_owned(), is_systemds, lock, is_awaited })
    }

    pub(crate) fn path(&self) -> &Path {
        &self.path
    }

    /// Whether nebds may be waiting for this gateway, with guests that use their disks.
    pub(crate) fn is_awaited(&self) -> bool {
        self.is_awaited
    }

    /// Accepts links until `leaving`. Each link runs as a task of `tasks`. After `passed`, the
    /// links and the socket's file belong to another process.
    pub(crate) async fn run(
        self,
        links: Arc<Links>,
        tasks: TaskTracker,
        leaving: CancellationToken,
        passed: CancellationToken,
    ) {
        loop {
            let accepted = tokio::select! {
                biased;
                () = passed.cancelled() => return std::mem::forget(self),
                () = leaving.cancelled() => return,
                accepted = self.listener.accept() => accepted,
            };
            match accepted {
                Ok(_) if tasks.len() >= LINKS_MAX => {
                    warn!(limit = LINKS_MAX, "too many links, a new one is closed");
                }
                Ok((stream, _)) => {
                    let stream = stream.into_std();
                    let shared = Arc::clone(&links);
                    links.loops.spawn(&tasks, async {
                        match stream.and_then(tokio::net::UnixStream::from_std) {
                            Ok(stream) => link::serve(stream, shared).await,
                            Err(error) => warn!(%error, "can not accept a link"),
                        }
                    });
                }
                Err(error) => {
                    warn!(%error, "can not accept a link");
                    tokio::time::sleep(ACCEPT_PAUSE).await;
                }
            }
        }
    }
}

impl Drop for Listener {
    fn drop(&mut self) {
        if !self.is_systemds {
            let _ = std::fs::remove_file(&self.path);
        }
    }
}

/// Binds the socket, and replaces the file that a dead gateway has left. The lock must be held.
fn bind_anew(path: &Path) -> anyhow::Result<UnixListener> {
    let shown = path.display();
    match std::fs::symlink_metadata(path) {
        Ok(found) if found.file_type().is_socket() => {
            // No gateway holds the lock, so none accepts here. But systemd listens before it starts
            // a gateway.
            let taken = unix_listener::is_listened_on(path);
            if taken.with_context(|| {
                format!("can not tell whether somebody listens: link_socket={shown}")
            })? {
                anyhow::bail!(
                    "another process listens here already; if it is systemd, start the gateway \
                     with systemctl start spline-gateway, or stop spline-gateway.socket first: \
                     link_socket={shown}"
                );
            }
            info!(path = %shown, "socket of a gateway that has ended is replaced");
            std::fs::remove_file(path)
                .with_context(|| format!("can not remove a socket: path={shown}"))?;
        }
        Ok(_) => anyhow::bail!("path exists and is not a socket: link_socket={shown}"),
        Err(error) if error.kind() == io::ErrorKind::NotFound => {}
        Err(error) => return Err(error).with_context(|| format!("can not look at path={shown}")),
    }

    let listener = unix_listener::replace(path, SOCKET_MODE).with_context(|| {
        format!("can not listen; check that the directory exists: link_socket={shown}")
    })?;
    listener.set_nonblocking(true)?;
    Ok(UnixListener::from_std(listener)?)
}

/// Takes the lock of the socket, so that two gateways that start at the same time do not remove
/// each other's socket. The lock's file remains when a gateway ends. Also returns whether it
/// existed before.
fn hold(path: &Path) -> anyhow::Result<(OwnedFd, bool)> {
    let mut lock_path = path.as_os_str().to_owned();
    lock_path.push(".lock");
    let lock_path = PathBuf::from(lock_path);
    let shown = lock_path.display();
    let was_there = lock_path.exists();
    let flags = OFlags::CREATE | OFlags::RDWR | OFlags::CLOEXEC | OFlags::NOFOLLOW;
    let lock = open(&lock_path, flags, Mode::RUSR | Mode::WUSR)
        .with_context(|| format!("can not open the lock of the socket: path={shown}"))?;
    flock(&lock, FlockOperation::NonBlockingLockExclusive).with_context(|| {
        format!(
            "another gateway runs with link_socket={}; stop it or use another socket",
            path.display()
        )
    })?;
    Ok((lock, was_there))
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::PermissionsExt;

    #[tokio::test]
    async fn a_socket_that_is_passed_on_stays() {
        let dir = tempfile::tempdir().expect("temporary directory");
        let path = dir.path().join("gateway.sock");
        let old = Listener::bind(&path).expect("binds");
        assert!(!old.is_awaited(), "it is the first");
        let new = Listener::adopt(&path, old.pass().expect("passes")).expect("adopts");
        assert!(new.is_awaited(), "not every link can be passed on");
        std::mem::forget(old);
        std::os::unix::net::UnixStream::connect(&path).expect("somebody listens");
        new.listener.accept().await.expect("the new one accepts");
        assert!(Listener::bind(&path).is_err(), "the lock went over too");
        drop(new);
        assert!(!path.exists());
        let (socket, lock) = std::os::unix::net::UnixStream::pair().expect("opens");
        let passed =
            InheritedListener { socket: socket.into(), lock: lock.into(), is_systemds: false };
        assert!(Listener::adopt(&path, passed).is_err(), "this one does not listen");
    }

    #[tokio::test]
    async fn a_stale_socket_is_replaced_and_a_living_one_is_not() {
        let dir = tempfile::tempdir().expect("temporary directory");
        let path = dir.path().join("gateway.sock");
        drop(std::os::unix::net::UnixListener::bind(&path).expect("binds"));
        drop(Listener::bind(&path).expect("replaces the stale one"));

        drop(std::os::unix::net::UnixListener::bind(&path).expect("binds"));
        let listener = Listener::bind(&path).expect("replaces the stale one");
        assert!(listener.is_awaited(), "there was one before");
        assert_eq!(
            std::fs::metadata(&path).expect("exists").permissions().mode() & 0o777,
            SOCKET_MODE
        );

        let refused = Listener::bind(&path).err().expect("one is enough");
        assert!(refused.to_string().contains("another gateway runs"), "{refused}");
        std::os::unix::net::UnixStream::connect(&path).expect("the first still listens");

        drop(listener);
        assert!(!path.exists());

        // systemd, which starts a gateway when somebody connects.
        let systemds = std::os::unix::net::UnixListener::bind(&path).expect("binds");
        let refused = Listener::bind(&path).err().expect("is not taken away").to_string();
        assert!(refused.contains("systemctl") && refused.contains("link_socket="), "{refused}");
        std::os::unix::net::UnixStream::connect(&path).expect("has its name still");
        drop(systemds);

        std::fs::remove_file(&path).expect("removes");
        std::fs::write(&path, "precious").expect("writes");
        assert!(Listener::bind(&path).is_err(), "a file is not a stale socket");
        assert_eq!(std::fs::read_to_string(&path).expect("reads"), "precious");
    }
}
