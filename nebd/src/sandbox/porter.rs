//! The porter: a small process that connects to the gateway and removes files for a confined nebd,
//! which can do neither.
//!
//! Forked by `main` before any guest is served ([`process`]). It shares no memory with nebd and
//! believes nothing that nebd says later. It holds each hello against the config ([`grant`]), says
//! it to the gateway, reads the welcome, and only then gives nebd the connection ([`event_loop`]).
//! A link has one hello, so nebd can use it for that volume only. No request passes the porter, and
//! the gateway keeps no state for it. Must not know: guests, requests.
//!
//! This file is nebd's side. An ask is one packet: a byte for its kind, then its body. Its first
//! descriptor is a socket for the answer, which is a byte for the outcome, a body, and the end of
//! the stream. Both sides are always of one build, so there are no versions.

pub mod event_loop;
pub mod files;
pub mod grant;
pub mod process;
#[cfg(test)]
mod tests;

use spline_link::{Hello, fd_passing};
use std::io::{self, ErrorKind, Read};
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::sync::OnceLock;
use std::time::Duration;

/// Asks for a link. The body is the hello, with its descriptors. The answer's body is what the
/// gateway has sent, with its descriptors; the link's socket is the last one.
const LINK: u8 = 1;
/// Asks to remove the file whose path is the body.
const REMOVE: u8 = 2;
/// Asks to give the pid file its name.
const PUBLISH: u8 = 3;
/// The outcome of an ask that was executed.
const DONE: u8 = 0;
/// The outcome of any other ask. The body says why.
const FAILED: u8 = 1;

/// Bytes of one read: more than a hello, a welcome or a path.
const MESSAGE_BYTES: usize = 8 << 10;
/// Longest wait for the porter to change a file, or to end. Either takes a few system calls.
const ANSWER_LIMIT: Duration = Duration::from_secs(5);

/// Like the confinement that makes it necessary, the porter belongs to the whole process.
static CURRENT: OnceLock<Porter> = OnceLock::new();

/// The way to a porter, for all threads.
#[derive(Debug)]
pub struct Porter(OwnedFd);

/// The porter of this process. `None` if the process is not confined.
pub fn current() -> Option<&'static Porter> {
    CURRENT.get()
}

/// Removes one of the files that this process has made at its start.
///
/// # Errors
/// Those of the file system, and if the porter refuses or does not answer.
pub fn remove_file(path: &Path) -> io::Result<()> {
    match current() {
        Some(porter) => porter.have_done(REMOVE, path.as_os_str().as_bytes()),
        None => std::fs::remove_file(path),
    }
}

impl Porter {
    /// Asks for a link, without waiting. Returns the socket from which to read the [`Answer`];
    /// closing it gives the attempt up.
    ///
    /// # Errors
    /// `BrokenPipe` if there is no porter any more.
    pub fn link(&self, hello: &Hello, fds: &[BorrowedFd<'_>]) -> io::Result<OwnedFd> {
        self.ask(LINK, &hello.encode(), fds).map(OwnedFd::from)
    }

    /// Gives the pid file its name.
    ///
    /// # Errors
    /// As [`remove_file`].
    pub fn publish_pid(&self) -> io::Result<()> {
        self.have_done(PUBLISH, &[])
    }

    fn ask(&self, kind: u8, body: &[u8], fds: &[BorrowedFd<'_>]) -> io::Result<UnixStream> {
        let (ours, theirs) = UnixStream::pair()?;
        fd_passing::send(
            self.0.as_fd(),
            &[&[kind], body].concat(),
            &[&[theirs.as_fd()], fds].concat(),
        )?;
        Ok(ours)
    }

    fn have_done(&self, kind: u8, body: &[u8]) -> io::Result<()> {
        let answer = self.ask(kind, body, &[])?;
        answer.set_read_timeout(Some(ANSWER_LIMIT))?;
        wait_for_outcome(&answer)
    }
}

fn wait_for_outcome(mut answer: &UnixStream) -> io::Result<()> {
    let mut bytes = Vec::new();
    answer.read_to_end(&mut bytes)?;
    body(&bytes).map(drop)
}

/// The body of a whole answer, if the ask was executed.
fn body(answer: &[u8]) -> io::Result<&[u8]> {
    match answer {
        [DONE, body @ ..] => Ok(body),
        [_, why @ ..] => Err(io::Error::other(String::from_utf8_lossy(why))),
        [] => Err(io::Error::other("nebd's porter gave no answer")),
    }
}

/// Bytes and the descriptors that came with them.
#[derive(Debug, Default)]
pub struct Answer {
    /// The bytes.
    pub bytes: Vec<u8>,
    /// The descriptors.
    pub fds: Vec<OwnedFd>,
}

impl Answer {
    /// Reads once, without waiting. Returns whether the stream has ended.
    fn receive(&mut self, socket: BorrowedFd<'_>) -> io::Result<bool> {
        let mut buffer = [0; MESSAGE_BYTES];
        match fd_passing::receive(socket, &mut buffer, &mut self.fds) {
            Ok(count) => {
                self.bytes.extend_from_slice(&buffer[..count]);
                Ok(count == 0)
            }
            Err(error)
                if matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::Interrupted) =>
            {
                Ok(false)
            }
            Err(error) => Err(error),
        }
    }

    /// Reads once from the socket of [`Porter::link`]. At its end, returns what the gateway has
    /// sent. The porter has closed its copies of the descriptors by then, so the link and a lent
    /// file's lock end when nebd closes them, or dies.
    ///
    /// # Errors
    /// Why the porter has no welcome.
    pub fn read(&mut self, socket: BorrowedFd<'_>) -> io::Result<Option<Self>> {
        if !self.receive(socket)? {
            return Ok(None);
        }
        Ok(Some(Self { bytes: body(&self.bytes)?.to_vec(), fds: std::mem::take(&mut self.fds) }))
    }
}
