//! Unix sockets to listen on: finds out whether a socket is in use, replaces stale files, and opens
//! the admin socket.
//!
//! Called before a socket is bound whose file may be left from an earlier process. Must not know:
//! the protocol on the socket.

use rustix::fs::{Mode, OFlags};
use rustix::io::Errno;
use rustix::net::{AddressFamily, SocketAddrUnix, SocketFlags, SocketType, connect, socket_with};
use std::fs::{File, Permissions};
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::fs::{FileTypeExt, PermissionsExt};
use std::os::unix::net::UnixListener;
use std::path::{Path, PathBuf};

/// Anybody may connect: the kernel tells which user it is.
const FOR_PEOPLE: u32 = 0o666;

/// Whether the socket at `path` is in use: a process accepts connections there, or systemd does
/// until it has started one. Never blocks, even if the queue of connections is full. The listening
/// process sees a connection without data.
///
/// # Errors
/// If it can not be determined, for example because this user may not connect.
pub fn is_listened_on(path: &Path) -> io::Result<bool> {
    let flags = SocketFlags::NONBLOCK | SocketFlags::CLOEXEC;
    let socket = socket_with(AddressFamily::UNIX, SocketType::STREAM, flags, None)?;
    match connect(&socket, &SocketAddrUnix::new(path)?) {
        // The queue of connections is full, or the socket has another type.
        Ok(()) | Err(Errno::AGAIN | Errno::PROTOTYPE) => Ok(true),
        Err(Errno::CONNREFUSED | Errno::NOENT) => Ok(false),
        Err(error) => Err(error.into()),
    }
}

/// Listens at `path`, and replaces a file that exists there. The socket is bound under another name
/// first, so that nobody can connect before its mode is set.
///
/// # Errors
/// Those of the file system.
pub fn replace(path: &Path, mode: u32) -> io::Result<UnixListener> {
    let mut fresh = path.as_os_str().to_owned();
    fresh.push(".new");
    let fresh = PathBuf::from(fresh);
    let _ = std::fs::remove_file(&fresh);
    let listener = UnixListener::bind(&fresh)?;
    set_mode(&fresh, mode)?;
    std::fs::rename(&fresh, path)?;
    Ok(listener)
}

/// Sets the mode of a socket's file. Root binds in directories that other users write, so a link in
/// the socket's place is not followed.
///
/// # Errors
/// Those of the file system, or that the file is no socket.
pub fn set_mode(path: &Path, mode: u32) -> io::Result<()> {
    let file = File::from(rustix::fs::open(
        path,
        OFlags::PATH | OFlags::NOFOLLOW | OFlags::CLOEXEC,
        Mode::empty(),
    )?);
    if !file.metadata()?.file_type().is_socket() {
        return Err(io::Error::other(format!(
            "another process has replaced the socket: path={}",
            path.display()
        )));
    }
    // fchmod refuses such a descriptor. Without /proc only the name is left.
    let held = PathBuf::from(format!("/proc/self/fd/{}", file.as_raw_fd()));
    std::fs::set_permissions(if held.exists() { &held } else { path }, Permissions::from_mode(mode))
}

/// Opens `admin_socket` of the config, by which users of this host reach this process; `None` if
/// the path is empty. The process also runs without the socket if it can not be created, because
/// another process has it or the directory belongs to another user. A stale socket file does no
/// harm: clients that find nobody there use another address, and the next process replaces the
/// file.
pub fn for_people(path: &Path) -> Option<UnixListener> {
    let shown = path.display();
    if path.as_os_str().is_empty() {
        return None;
    }
    match open(path) {
        Ok(listener) => return Some(listener),
        Err(error) if error.kind() == io::ErrorKind::NotFound => {
            tracing::info!(admin_socket = %shown, "no admin socket: its directory does not exist");
        }
        Err(error) => {
            tracing::warn!(
                admin_socket = %shown,
                %error,
                "can not open the admin socket, set another admin_socket"
            );
        }
    }
    None
}

fn open(path: &Path) -> io::Result<UnixListener> {
    let refuse = |why| Err(io::Error::new(io::ErrorKind::AddrInUse, why));
    match std::fs::symlink_metadata(path) {
        Ok(found) if !found.file_type().is_socket() => {
            refuse("something that is not a socket is in the way")
        }
        Ok(_) if is_listened_on(path)? => refuse("another process listens there"),
        _ => replace(path, FOR_PEOPLE),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::net::UnixDatagram;

    #[test]
    fn a_mode_is_not_set_through_a_link() {
        let dir = tempfile::tempdir().expect("temporary directory");
        let (private, link) = (dir.path().join("private.sock"), dir.path().join("x.sock"));
        replace(&private, 0o600).expect("binds");
        std::os::unix::fs::symlink(&private, &link).expect("links");
        set_mode(&link, FOR_PEOPLE).expect_err("is refused");
        assert_eq!(private.metadata().expect("is there").permissions().mode() & 0o777, 0o600);
    }

    #[test]
    fn people_have_a_socket_where_one_can_be_made() {
        let dir = tempfile::tempdir().expect("temporary directory");
        let path = dir.path().join("x.sock");
        assert!(for_people(Path::new("")).is_none(), "none is wanted");
        assert!(
            for_people(&dir.path().join("none/x.sock")).is_none(),
            "there is no such directory"
        );
        let first = for_people(&path).expect("is made");
        assert_eq!(
            std::fs::metadata(&path).expect("is there").permissions().mode() & 0o777,
            FOR_PEOPLE
        );
        assert!(for_people(&path).is_none(), "the first one serves on");
        std::os::unix::net::UnixStream::connect(&path).expect("somebody listens");
        drop(first);
        for_people(&path).expect("what was left behind is replaced");
        std::fs::remove_file(&path).expect("removes");
        std::fs::write(&path, "precious").expect("writes");
        assert!(for_people(&path).is_none());
        assert_eq!(std::fs::read_to_string(&path).expect("reads"), "precious");
    }

    #[test]
    fn a_socket_is_somebodys_while_it_is_open() {
        let dir = tempfile::tempdir().expect("temporary directory");
        let path = dir.path().join("x.sock");
        assert!(!is_listened_on(&path).expect("tells"), "nothing is there");
        let listener = UnixListener::bind(&path).expect("binds");
        assert!(is_listened_on(&path).expect("tells"));
        // Nobody accepts, so the queue fills up.
        rustix::net::listen(&listener, 1).expect("shortens the queue");
        let flags = SocketFlags::NONBLOCK | SocketFlags::CLOEXEC;
        let mut waiting = Vec::new();
        loop {
            let socket = socket_with(AddressFamily::UNIX, SocketType::STREAM, flags, None)
                .expect("a socket");
            match connect(&socket, &SocketAddrUnix::new(&path).expect("a path")) {
                Ok(()) => waiting.push(socket),
                Err(full) => break assert_eq!(full, Errno::AGAIN),
            }
        }
        assert!(is_listened_on(&path).expect("tells"), "the queue is full");
        drop((listener, waiting));
        assert!(!is_listened_on(&path).expect("tells"), "left behind");
        std::fs::remove_file(&path).expect("removes");
        let _datagrams = UnixDatagram::bind(&path).expect("binds");
        assert!(is_listened_on(&path).expect("tells"), "of another kind");
    }
}
