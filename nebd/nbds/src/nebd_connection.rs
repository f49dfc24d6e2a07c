//! The handshake with a nebd, in which this process is the client.
//!
//! Called by `options`. Must not know: TLS, rights.

use crate::deadline_socket::DeadlineSocket;
use crate::protocol::*;
use anyhow::{Context, ensure};
use rustix::net::{AddressFamily, SocketAddrUnix, SocketFlags, SocketType, connect, socket_with};
use spline_export::nbd::*;
use std::io::{Read, Write};
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::time::Instant;

/// Most replies to one option. nebd sends five.
const REPLIES_MAX: usize = 32;

/// A connection that takes options.
pub(crate) struct Nebd(DeadlineSocket<UnixStream>);

impl Nebd {
    /// Connects, and agrees on `style`.
    pub(crate) fn open(path: &Path, style: Style, deadline: Instant) -> anyhow::Result<Self> {
        // A blocking connect would wait for ever at a nebd that accepts nobody.
        let flags = SocketFlags::NONBLOCK | SocketFlags::CLOEXEC;
        let socket = socket_with(AddressFamily::UNIX, SocketType::STREAM, flags, None)?;
        connect(&socket, &SocketAddrUnix::new(path)?)
            .context("can not connect, start it with `spline export start`")?;
        let mut nebd = Self(DeadlineSocket::new(socket.into(), deadline)?);
        ensure!(array(&mut nebd.0)? == GREETING, "not the greeting of a nebd");
        nebd.0.write_all(&(FLAG_C_FIXED_NEWSTYLE | FLAG_C_NO_ZEROES).to_be_bytes())?;
        match style {
            Style::Simple => {}
            Style::Structured => nebd.agree(&OptionRequest::bare(OPT_STRUCTURED_REPLY))?,
            Style::Extended => nebd.agree(&OptionRequest::bare(OPT_EXTENDED_HEADERS))?,
        }
        Ok(nebd)
    }

    /// Sends an option, and returns all its replies.
    pub(crate) fn ask(&mut self, ask: &OptionRequest) -> anyhow::Result<Vec<Reply>> {
        ask.write(&mut self.0)?;
        let mut replies = Vec::new();
        while !replies.last().is_some_and(Reply::is_last) {
            ensure!(replies.len() < REPLIES_MAX, "too many replies: limit={REPLIES_MAX}");
            replies.push(Reply::read(&mut self.0, ask.option)?);
        }
        Ok(replies)
    }

    /// Sends an option that must be accepted.
    pub(crate) fn agree(&mut self, ask: &OptionRequest) -> anyhow::Result<()> {
        ensure!(
            is_accepted(&self.ask(ask)?),
            "nebd refuses what the client was promised: option={}",
            ask.option
        );
        Ok(())
    }

    /// Waits until nebd has closed the connection, so that it no longer counts against
    /// `max_connections`.
    pub(crate) fn leave(mut self) {
        if self.ask(&OptionRequest::bare(OPT_ABORT)).is_ok() {
            let _ = self.0.read(&mut [0]);
        }
    }

    /// The non-blocking socket, for requests.
    pub(crate) fn into_socket(self) -> UnixStream {
        self.0.socket
    }
}
