//! Connections over a unix socket, with the identity of the client.
//!
//! Called by the servers for their unix sockets ([`incoming`]). The kernel records user and groups
//! when the client connects.

use super::Caller;
use crate::server::Connection;
use crate::server::Incoming;
use std::io;
use std::mem::size_of;
use std::os::fd::AsRawFd;
use std::time::Duration;
use tokio::net::{UnixListener, UnixStream};

/// Pause after a failed accept, most likely because the process has no file descriptors left.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);

/// The incoming connections of a socket.
///
/// # Errors
/// If this runtime can not use the socket.
pub fn incoming(listener: std::os::unix::net::UnixListener) -> io::Result<Incoming> {
    listener.set_nonblocking(true)?;
    Ok(Box::pin(futures_util::stream::unfold(
        UnixListener::from_std(listener)?,
        |listener| async move {
            loop {
                match listener.accept().await {
                    Ok((stream, _)) => {
                        let caller = caller_of(&stream);
                        return Some((Connection::new(stream, caller), listener));
                    }
                    Err(error) => tracing::warn!(%error, "could not accept a connection"),
                }
                tokio::time::sleep(ACCEPT_PAUSE).await;
            }
        },
    )))
}

fn caller_of(stream: &UnixStream) -> Caller {
    let Ok(peer) = stream.peer_cred() else { return Caller::Unknown };
    let mut groups = groups_of(stream).unwrap_or_default();
    groups.push(peer.gid());
    Caller::User { uid: peer.uid(), groups }
}

/// The supplementary groups of the client.
fn groups_of(socket: &UnixStream) -> io::Result<Vec<u32>> {
    let mut groups: Vec<u32> = Vec::new();
    loop {
        let mut bytes = (groups.len() * size_of::<u32>()) as libc::socklen_t;
        // SAFETY: the kernel writes at most `bytes` bytes to the vector, which has them, and their
        // number to `bytes`.
        let failed = unsafe {
            libc::getsockopt(
                socket.as_raw_fd(),
                libc::SOL_SOCKET,
                libc::SO_PEERGROUPS,
                groups.as_mut_ptr().cast(),
                &mut bytes,
            )
        };
        let error = io::Error::last_os_error();
        let needed = bytes as usize / size_of::<u32>();
        let is_too_short =
            failed != 0 && error.raw_os_error() == Some(libc::ERANGE) && needed > groups.len();
        groups.resize(needed, 0);
        if failed == 0 {
            return Ok(groups);
        }
        if !is_too_short {
            return Err(error);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_connection_says_whose_it_is() {
        let (one, _other) = UnixStream::pair().expect("opens");
        let Caller::User { uid, groups: told } = caller_of(&one) else { panic!("no user") };
        assert_eq!(uid, nix::unistd::geteuid().as_raw());
        let groups = nix::unistd::getgroups().expect("groups");
        assert!(groups.iter().all(|group| told.contains(&group.as_raw())), "{groups:?} {told:?}");
        assert!(told.contains(&nix::unistd::getegid().as_raw()));
    }
}
