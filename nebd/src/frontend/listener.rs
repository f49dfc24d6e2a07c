//! Listening sockets for NBD clients and vhost-user front-ends: unix sockets and TCP.
//!
//! [`crate::frontend::resources`] binds them before this process gives up its privileges. The
//! thread that serves the export opens them once the gateway has accepted the volume; clients
//! cannot connect before. Must not know: the protocol.

use anyhow::{Context, bail};
use rustix::fs::Stat;
use rustix::net::{self, AddressFamily, SocketAddrUnix, SocketFlags, SocketType, sockopt};
use spline_export::NbdAddress;
use spline_process::unix_listener;
use std::io::{self, ErrorKind};
use std::net::{SocketAddr, TcpListener};
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::fs::FileTypeExt;
use std::os::unix::net::UnixListener;
use std::path::{Path, PathBuf};
use std::time::Duration;

/// Owner and group may connect, because QEMU usually runs as its own user.
const SOCKET_MODE: u32 = 0o660;
/// Pause after accepting a client failed. It fails when no descriptors are left, which lasts a
/// while.
pub(crate) const ACCEPT_PAUSE: Duration = Duration::from_secs(1);
/// Connections that may wait to be accepted. nebd accepts fewer than this in one iteration.
const BACKLOG: i32 = 128;
/// Silence after which the kernel checks that a TCP client's host is alive. Without the check, a
/// client whose host has died would keep its place and its memory for ever. The kernel of a paused
/// client still answers, so no guest loses its disk.
const KEEPALIVE_IDLE: Duration = Duration::from_secs(60);
/// Time between two checks.
const KEEPALIVE_EVERY: Duration = Duration::from_secs(10);
/// Unanswered checks after which the client counts as gone.
const KEEPALIVE_PROBES: u32 = 6;

/// A bound socket. Dropping it removes a unix socket's file.
#[derive(Debug)]
pub enum Listener {
    /// A unix socket and its file.
    Unix(UnixListener, SocketFile),
    /// A TCP socket.
    Tcp(TcpListener),
}

/// The file of a unix socket that this process has bound.
#[derive(Debug)]
pub struct SocketFile {
    path: PathBuf,
    /// Device and inode, because another process may have replaced the file.
    identity: (u64, u64),
}

impl SocketFile {
    fn is_ours(&self) -> bool {
        rustix::fs::lstat(&self.path).is_ok_and(|found| identity(&found) == self.identity)
    }
}

impl Drop for SocketFile {
    fn drop(&mut self) {
        if self.is_ours()
            && let Err(error) = crate::sandbox::porter::remove_file(&self.path)
        {
            tracing::debug!(
                path = %self.path.display(),
                %error,
                "socket file was not removed, the next start replaces it"
            );
        }
    }
}

#[allow(clippy::useless_conversion)] // The widths differ between architectures.
fn identity(stat: &Stat) -> (u64, u64) {
    (u64::from(stat.st_dev), u64::from(stat.st_ino))
}

impl Listener {
    /// Binds `path`; nobody can connect before [`open`](Self::open). A socket file that nobody
    /// listens on is replaced.
    ///
    /// # Errors
    /// If another process listens there, the path is not a socket, or it cannot be bound.
    pub fn unix(path: &Path) -> anyhow::Result<Self> {
        let pinned = spline_atomic_file::links::pin(path)
            .with_context(|| format!("listen on {}", path.display()))?;
        if let Ok(metadata) = std::fs::symlink_metadata(path) {
            if !metadata.file_type().is_socket() {
                bail!("listen path is not a socket, choose another path: path={}", path.display());
            }
            let taken = unix_listener::is_listened_on(path);
            if taken.with_context(|| {
                format!("cannot tell whether another process listens: path={}", path.display())
            })? {
                bail!(
                    "another process listens here, stop it or choose another path: path={}",
                    path.display()
                );
            }
            std::fs::remove_file(&pinned).with_context(|| format!("remove {}", path.display()))?;
        }
        let socket = socket(AddressFamily::UNIX)?;
        SocketAddrUnix::new(path)
            .and_then(|address| net::bind(&socket, &address))
            .with_context(|| format!("listen on {}", path.display()))?;
        let found =
            rustix::fs::lstat(path).with_context(|| format!("look at {}", path.display()))?;
        let file = SocketFile { path: path.to_owned(), identity: identity(&found) };
        unix_listener::set_mode(path, SOCKET_MODE)?;
        Ok(Self::Unix(socket.into(), file))
    }

    /// Binds `address`; port 0 chooses a free port. Nobody can connect before [`open`](Self::open).
    ///
    /// # Errors
    /// If it cannot be bound.
    pub fn tcp(address: SocketAddr) -> anyhow::Result<Self> {
        let family = if address.is_ipv4() { AddressFamily::INET } else { AddressFamily::INET6 };
        let socket = socket(family)?;
        sockopt::set_socket_reuseaddr(&socket, true)?;
        net::bind(&socket, &address).with_context(|| format!("listen on {address}"))?;
        Ok(Self::Tcp(socket.into()))
    }

    /// Lets clients connect.
    ///
    /// # Errors
    /// If another process has taken the path or the port since it was bound.
    pub fn open(&self) -> anyhow::Result<()> {
        if let Self::Unix(_, file) = self
            && !file.is_ours()
        {
            bail!(
                "another process has taken the path, stop it or choose another path: path={}",
                file.path.display()
            );
        }
        if let Self::Tcp(listener) = self
            && let address = listener.local_addr()?
            && !address.ip().is_loopback()
        {
            tracing::warn!(
                %address,
                "plain NBD is open to other hosts: whoever reaches the port can use the volume, \
                 and nothing is encrypted; for TLS see docs/guides/nbd-tls.md"
            );
        }
        net::listen(self.socket(), BACKLOG).with_context(|| format!("listen on {}", self.nbd_uri()))
    }

    /// The socket, to be watched for clients.
    pub fn socket(&self) -> BorrowedFd<'_> {
        match self {
            Self::Unix(listener, _) => listener.as_fd(),
            Self::Tcp(listener) => listener.as_fd(),
        }
    }

    /// The file of a unix socket.
    pub fn path(&self) -> Option<&Path> {
        match self {
            Self::Unix(_, file) => Some(&file.path),
            Self::Tcp(_) => None,
        }
    }

    /// The URI for NBD clients: `nbd+unix:///?socket=…` or `nbd://…`.
    pub fn nbd_uri(&self) -> String {
        match self {
            Self::Unix(_, file) => NbdAddress::socket_uri(&file.path),
            Self::Tcp(listener) => match listener.local_addr() {
                Ok(address) => format!("nbd://{address}"),
                Err(_) => "nbd://".to_owned(),
            },
        }
    }

    /// Accepts one client and makes its socket non-blocking. `None` if no client waits.
    ///
    /// # Errors
    /// Those of accept, for example if no descriptor is left.
    pub fn accept(&self) -> io::Result<Option<OwnedFd>> {
        let accepted = match self {
            Self::Unix(listener, _) => listener.accept().and_then(|(stream, _)| {
                stream.set_nonblocking(true)?;
                Ok(OwnedFd::from(stream))
            }),
            Self::Tcp(listener) => listener.accept().and_then(|(stream, _)| {
                stream.set_nonblocking(true)?;
                stream.set_nodelay(true)?;
                keep_alive(stream.as_fd())?;
                Ok(OwnedFd::from(stream))
            }),
        };
        match accepted {
            Ok(socket) => Ok(Some(socket)),
            Err(error) => match error.kind() {
                ErrorKind::WouldBlock | ErrorKind::ConnectionAborted | ErrorKind::Interrupted => {
                    Ok(None)
                }
                _ => Err(error),
            },
        }
    }
}

fn keep_alive(socket: BorrowedFd<'_>) -> io::Result<()> {
    sockopt::set_tcp_keepidle(socket, KEEPALIVE_IDLE)?;
    sockopt::set_tcp_keepintvl(socket, KEEPALIVE_EVERY)?;
    sockopt::set_tcp_keepcnt(socket, KEEPALIVE_PROBES)?;
    Ok(sockopt::set_socket_keepalive(socket, true)?)
}

fn socket(family: AddressFamily) -> io::Result<OwnedFd> {
    let flags = SocketFlags::NONBLOCK | SocketFlags::CLOEXEC;
    Ok(net::socket_with(family, SocketType::STREAM, flags, None)?)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::net::TcpStream;
    use std::os::unix::ffi::OsStrExt;
    use std::os::unix::net::UnixStream;

    #[test]
    fn a_dead_socket_is_replaced_and_a_live_one_is_not() {
        let dir = tempfile::tempdir().expect("temporary directory");
        let path = dir.path().join("nbd.sock");
        drop(UnixListener::bind(&path).expect("binds"));
        let first = Listener::unix(&path).expect("replaces the dead socket");
        first.open().expect("opens");
        let refused = Listener::unix(&path).expect_err("somebody listens");
        assert!(refused.to_string().contains("another process listens"), "{refused}");
        drop(first);
        assert!(!path.exists());
        std::fs::write(&path, "precious").expect("writes");
        assert!(Listener::unix(&path).is_err());
        assert!(path.exists(), "a file is never removed");
    }

    #[test]
    fn nobody_enters_before_it_is_open() {
        let dir = tempfile::tempdir().expect("temporary directory");
        let path = dir.path().join("nbd.sock");
        let unix = Listener::unix(&path).expect("binds");
        let tcp = Listener::tcp("127.0.0.1:0".parse().expect("an address")).expect("binds");
        let uri = tcp.nbd_uri();
        let address = uri.strip_prefix("nbd://").expect("a TCP address");
        let refused = UnixStream::connect(&path).expect_err("not open");
        assert_eq!(refused.kind(), ErrorKind::ConnectionRefused);
        assert!(TcpStream::connect(address).is_err());
        unix.open().expect("opens");
        tcp.open().expect("opens");
        UnixStream::connect(&path).expect("connects");
        TcpStream::connect(address).expect("connects");
        assert!(unix.accept().expect("accepts").is_some());
        assert!(tcp.accept().expect("accepts").is_some());
        assert!(unix.accept().expect("accepts").is_none());
    }

    #[test]
    fn an_address_is_a_valid_uri_for_any_path() {
        let dir = tempfile::tempdir().expect("temporary directory");
        let plain = dir.path().join("vm:web-1_x~.sock");
        let listener = Listener::unix(&plain).expect("binds");
        assert_eq!(listener.nbd_uri(), format!("nbd+unix:///?socket={}", plain.display()));
        let strange = dir.path().join(std::ffi::OsStr::from_bytes(b"a b&c=#%+,?\xff.sock"));
        let uri = Listener::unix(&strange).expect("binds").nbd_uri();
        assert!(uri.ends_with("/a%20b%26c%3D%23%25%2B%2C%3F%FF.sock"), "{uri}");
    }

    #[test]
    fn a_client_whose_host_is_gone_is_noticed() {
        let listener = Listener::tcp("127.0.0.1:0".parse().expect("an address")).expect("binds");
        listener.open().expect("opens");
        let _client =
            TcpStream::connect(listener.nbd_uri().trim_start_matches("nbd://")).expect("connects");
        let accepted = listener.accept().expect("accepts").expect("a client");
        assert!(sockopt::socket_keepalive(&accepted).expect("asks"));
        // Two minutes at most, not the two hours that the kernel waits by itself.
        let silence = sockopt::tcp_keepidle(&accepted).expect("asks");
        let probes = sockopt::tcp_keepintvl(&accepted).expect("asks")
            * sockopt::tcp_keepcnt(&accepted).expect("asks");
        assert!(silence + probes <= std::time::Duration::from_secs(120), "{silence:?} {probes:?}");
    }

    #[test]
    fn a_path_that_another_took_is_neither_opened_nor_removed() {
        let dir = tempfile::tempdir().expect("temporary directory");
        let path = dir.path().join("nbd.sock");
        let slow = Listener::unix(&path).expect("binds");
        let quick = Listener::unix(&path).expect("nobody listens there");
        let refused = slow.open().expect_err("taken");
        assert!(refused.to_string().contains("taken the path"), "{refused}");
        drop(slow);
        quick.open().expect("opens");
        UnixStream::connect(&path).expect("connects");
    }
}
