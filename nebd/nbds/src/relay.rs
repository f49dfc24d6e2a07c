//! Passes requests from the client to nebd and replies back, until one of them ends or the client's
//! right is gone.
//!
//! Called by `session`. One system call moves everything that has come, so small requests share
//! calls and TLS records. Nothing blocks: a direction that is stuck delays neither the other one
//! nor the look at the rights. `bounded`: a direction reads only when it has passed on its previous
//! batch. Must not know: what requests and replies mean.

use crate::access::Right;
use crate::options::ChosenExport;
use crate::read_only;
use crate::rights::{LOOK_EVERY, Rights};
use crate::tls::Client;
use anyhow::Context;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustls::{ServerConnection, StreamOwned};
use std::io::{self, BufRead, ErrorKind, Read, Write};
use std::net::{Shutdown, TcpStream};
use std::time::Instant;

/// Most bytes of one read: 32 requests of 4 KiB fit, and the copies of a batch stay in the
/// processor's cache.
const BATCH_BYTES: usize = 256 << 10;
/// Unsent bytes at which the client is no longer read either. Replies stay below it, but a client
/// can also make TLS itself answer.
const UNSENT_BYTES_MAX: usize = 2 * BATCH_BYTES;

/// Bytes of NBD from and to the client.
#[derive(Default)]
pub(crate) struct Traffic {
    pub(crate) received: u64,
    pub(crate) sent: u64,
}

struct Relay {
    tls: ServerConnection,
    client: TcpStream,
    export: ChosenExport,
    /// Takes each read, and is free again right after it.
    batch: Vec<u8>,
    /// Decrypted bytes. nebd has those before `written`, and may get those before `allowed`.
    requests: Vec<u8>,
    written: usize,
    allowed: usize,
    client_has_ended: bool,
    nebd_has_ended: bool,
    passed: Traffic,
}

/// Serves the client. An error says why it was cut.
pub(crate) fn run(
    client: Client,
    export: ChosenExport,
    mut rights: Rights,
) -> anyhow::Result<Traffic> {
    let StreamOwned { conn: mut tls, sock } = client.stream;
    tls.set_buffer_limit(None);
    rustix::net::sockopt::set_socket_send_buffer_size(&export.nebd, BATCH_BYTES)?;
    let mut relay = Relay {
        tls,
        client: sock.socket,
        export,
        batch: vec![0; BATCH_BYTES],
        requests: Vec::new(),
        written: 0,
        allowed: 0,
        client_has_ended: false,
        nebd_has_ended: false,
        passed: Traffic::default(),
    };
    match relay.run(&mut rights) {
        Err(error) if !error.downcast_ref().is_some_and(is_gone) => Err(error),
        _ => Ok(relay.passed),
    }
}

impl Relay {
    fn run(&mut self, rights: &mut Rights) -> anyhow::Result<()> {
        // Requests may have come together with the last option.
        self.decrypt(0)?;
        let mut next_look = Instant::now() + LOOK_EVERY;
        while !self.nebd_has_ended || self.tls.wants_write() {
            let (client, nebd) = self.wait(next_look)?;
            if Instant::now() >= next_look {
                rights.keep(&self.export.volume, self.export.right)?;
                next_look = Instant::now() + LOOK_EVERY;
            }
            if client.intersects(PollFlags::ERR | PollFlags::HUP) {
                break;
            }
            if client.contains(PollFlags::IN) {
                self.read_requests()?;
            }
            self.write_requests()?;
            if nebd.contains(PollFlags::IN) {
                self.read_replies()?;
            }
            while self.tls.wants_write()
                && unless_blocked(self.tls.write_tls(&mut self.client))?.is_some()
            {}
        }
        Ok(())
    }

    /// Waits until there is something to do, and returns what the client's socket and nebd's are
    /// ready for.
    fn wait(&mut self, until: Instant) -> anyhow::Result<(PollFlags, PollFlags)> {
        let unsent = self.tls.process_new_packets()?.tls_bytes_to_write();
        let has_requests = self.written < self.allowed;
        let (mut client, mut nebd) = (PollFlags::empty(), PollFlags::empty());
        client.set(
            PollFlags::IN,
            !has_requests && !self.client_has_ended && unsent < UNSENT_BYTES_MAX,
        );
        client.set(PollFlags::OUT, unsent > 0);
        nebd.set(PollFlags::IN, unsent == 0);
        nebd.set(PollFlags::OUT, has_requests);
        let mut watched = [PollFd::new(&self.client, client), PollFd::new(&self.export.nebd, nebd)];
        // A nebd that has closed is reported even if nothing is asked, which would keep this loop
        // busy.
        let count = if nebd.is_empty() { 1 } else { 2 };
        let left = Timespec::try_from(until.saturating_duration_since(Instant::now()))?;
        unless_blocked(poll(&mut watched[..count], Some(&left)).map_err(io::Error::from))?;
        Ok((watched[0].revents(), watched[1].revents()))
    }

    fn read_requests(&mut self) -> anyhow::Result<()> {
        match unless_blocked(self.client.read(&mut self.batch))? {
            Some(0) => self.client_has_ended = true,
            Some(count) => self.decrypt(count)?,
            None => {}
        }
        Ok(())
    }

    /// Turns the first `count` bytes of the batch into requests.
    fn decrypt(&mut self, count: usize) -> anyhow::Result<()> {
        self.requests.drain(..std::mem::take(&mut self.written));
        let mut records = &self.batch[..count];
        loop {
            self.client_has_ended =
                self.tls.process_new_packets().context("TLS has failed")?.peer_has_closed();
            let mut reader = self.tls.reader();
            while let Some(plain @ [_, ..]) = unless_blocked(reader.fill_buf())? {
                self.requests.extend_from_slice(plain);
                let taken = plain.len();
                reader.consume(taken);
            }
            if records.is_empty() || self.client_has_ended {
                break;
            }
            self.tls.read_tls(&mut records)?;
        }
        self.allowed = match self.export.right {
            Right::Write => self.requests.len(),
            Right::Read => read_only::check(self.export.style, &self.requests)?,
        };
        Ok(())
    }

    fn write_requests(&mut self) -> io::Result<()> {
        if self.written < self.allowed {
            let requests = &self.requests[self.written..self.allowed];
            let count = match unless_blocked(self.export.nebd.write(requests)) {
                // The client still gets the replies that nebd has sent before it closed.
                Err(error) if is_gone(&error) => requests.len(),
                written => written?.unwrap_or(0),
            };
            self.written += count;
            self.passed.received += count as u64;
        }
        if self.client_has_ended && self.written == self.allowed {
            self.export.nebd.shutdown(Shutdown::Write)?;
        }
        Ok(())
    }

    fn read_replies(&mut self) -> io::Result<()> {
        match unless_blocked(self.export.nebd.read(&mut self.batch))? {
            Some(0) => {
                self.nebd_has_ended = true;
                self.tls.send_close_notify();
            }
            Some(count) => {
                self.tls.writer().write_all(&self.batch[..count])?;
                self.passed.sent += count as u64;
            }
            None => {}
        }
        Ok(())
    }
}

/// `None` if the call is to be made again later.
fn unless_blocked<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Err(error) if matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::Interrupted) => {
            Ok(None)
        }
        result => result.map(Some),
    }
}

/// Whether the other side has closed its socket. Clients do so right after their last request.
fn is_gone(error: &io::Error) -> bool {
    matches!(error.kind(), ErrorKind::BrokenPipe | ErrorKind::ConnectionReset)
}
