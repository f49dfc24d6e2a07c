//! The porter's work: hears what nebd asks, says hellos, and waits for their welcomes, all in one
//! thread.
//!
//! Called by [`process`](super::process). `guest_cannot_crash_us`: what nebd sends is checked, and
//! nothing waits for nebd.

use super::files::Files;
use super::grant::{Grant, GrantViolation, Used};
use super::{Answer, DONE, FAILED, LINK, PUBLISH, REMOVE};
use crate::config::EXPORTS_MAX;
use crate::sys::socket::{self, retry};
use rustix::event::{PollFd, PollFlags, poll};
use rustix::fs::{MemfdFlags, memfd_create};
use spline_link::{Hello, Welcome, fd_passing, owner_pid};
use spline_virtqueue::QUEUES_MAX;
use std::ffi::OsStr;
use std::fs::File;
use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

/// Most hellos that wait for their welcome: one for each thread that a nebd can have.
const CALLS_MAX: usize = EXPORTS_MAX * (QUEUES_MAX as usize + 1);
/// Bytes of one grant's record in the grant table. It lies within a page, so a porter that is
/// killed has written all of it or nothing.
const RECORD_BYTES: usize = 256;

/// What the porter is told before it is forked.
#[derive(Debug)]
pub struct Orders {
    /// The only socket to which it connects.
    pub gateway: PathBuf,
    /// One for each export.
    pub grants: Vec<Grant>,
    /// The process for which it works.
    pub nebd: u32,
}

/// A hello that waits for its welcome.
struct Call {
    grant: usize,
    hello: Hello,
    gateway: OwnedFd,
    came: Answer,
}

/// Why the work has ended.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Gone {
    Nebd,
    Standby,
}

/// All that a porter and its standby share.
pub(super) struct SharedState {
    orders: Orders,
    files: Files,
    pub(super) asks: OwnedFd,
    /// The use of each grant. A file in memory, so that the standby gives no right a second time.
    grant_table: File,
}

impl SharedState {
    pub(super) fn new(orders: Orders, files: Files, asks: OwnedFd) -> io::Result<Self> {
        let shared = Self {
            orders,
            files,
            asks,
            grant_table: memfd_create("ledger", MemfdFlags::CLOEXEC)?.into(),
        };
        (0..shared.orders.grants.len())
            .try_for_each(|grant| shared.record(grant, Used::default()))?;
        Ok(shared)
    }

    /// Works until nebd or the other end of `standby` is gone. nebd repeats the hellos that were
    /// not answered by then.
    pub(super) fn work(&self, standby: Option<BorrowedFd<'_>>) -> io::Result<Gone> {
        let mut calls: Vec<(Call, OwnedFd)> = Vec::new();
        loop {
            let mut watched = vec![
                PollFd::new(&self.asks, PollFlags::IN | PollFlags::RDHUP),
                PollFd::from_borrowed_fd(standby.unwrap_or(self.asks.as_fd()), PollFlags::RDHUP),
            ];
            for (call, asker) in &calls {
                watched.extend([
                    PollFd::new(&call.gateway, PollFlags::IN),
                    PollFd::new(asker, PollFlags::RDHUP),
                ]);
            }
            retry(|| Ok(poll(&mut watched, None)?))?;
            if watched[0].revents().contains(PollFlags::RDHUP) {
                return Ok(Gone::Nebd);
            }
            let ready: Vec<bool> = watched.iter().map(|it| !it.revents().is_empty()).collect();
            if ready[1] {
                return Ok(Gone::Standby);
            }
            for ((call, asker), ready) in
                std::mem::take(&mut calls).into_iter().zip(ready[2..].chunks(2))
            {
                match ready {
                    [true, _] => calls.extend(self.listen(call, asker)),
                    // nebd has given up.
                    [_, true] => {}
                    _ => calls.push((call, asker)),
                }
            }
            if ready[0] {
                calls.extend(self.hear(calls.len())?);
            }
        }
    }

    /// Takes one ask. Returns it with the socket for its answer, if that has to wait.
    fn hear(&self, waiting: usize) -> io::Result<Option<(Call, OwnedFd)>> {
        let mut ask = Answer::default();
        ask.receive(self.asks.as_fd())?;
        if ask.fds.is_empty() {
            return Ok(None);
        }
        let asker = ask.fds.remove(0);
        let done = match ask.bytes.as_slice() {
            [LINK, ..] if waiting >= CALLS_MAX => Err(io::Error::other(format!(
                "too many hellos wait for the gateway: limit={CALLS_MAX}"
            ))),
            [LINK, hello @ ..] => match self.call(hello, &ask.fds) {
                Ok(call) => return Ok(Some((call, asker))),
                Err(error) => Err(error),
            },
            [REMOVE, path @ ..] => match Path::new(OsStr::from_bytes(path)) {
                path if self.files.names(path) => self.files.remove(path),
                path => Err(self.refuse(GrantViolation::File, &path.to_string_lossy())),
            },
            [PUBLISH] => self.files.publish(),
            _ => Err(self.refuse(GrantViolation::Unknown, "")),
        };
        answer(&asker, done.map(|()| Answer::default()));
        Ok(None)
    }

    fn call(&self, bytes: &[u8], fds: &[OwnedFd]) -> io::Result<Call> {
        let Ok(Some((asked, _))) = Hello::decode(bytes) else {
            return Err(self.refuse(GrantViolation::Unknown, ""));
        };

        let refuse = |overreach| self.refuse(overreach, asked.volume.as_str());
        let grants = &self.orders.grants;
        let grant = grants.iter().position(|it| it.volume == asked.volume);
        let grant = grant.ok_or_else(|| refuse(GrantViolation::Volume))?;
        let hello = grants[grant].admit(self.used(grant)?, asked.clone()).map_err(refuse)?;
        if (hello.force, hello.features) != (asked.force, asked.features) {
            tracing::info!(
                volume = %hello.volume,
                "export has had the volume, so this link may not take it from another gateway"
            );
        }

        let gateway = socket::unix()?;
        if let Err(error) = owner_pid::name(
            gateway.as_fd(),
            self.orders.nebd,
            crate::sys::random::random_instance().0,
        ) {
            tracing::debug!(%error, "the gateway will name the porter instead of nebd");
        }
        socket::connect(&gateway, &self.orders.gateway)?;
        // Encoded anew, so that the gateway reads just what was checked. It fits the socket's empty
        // buffer.
        fd_passing::send(gateway.as_fd(), &hello.encode(), &borrowed(fds))?;
        Ok(Call { grant, hello, gateway, came: Answer::default() })
    }

    /// Reads what the gateway says, and answers nebd. Returns the call if the welcome is not
    /// complete.
    fn listen(&self, mut call: Call, asker: OwnedFd) -> Option<(Call, OwnedFd)> {
        let outcome =
            match (call.came.receive(call.gateway.as_fd()), Welcome::decode(&call.came.bytes)) {
                (Err(error), _) => Err(error),
                (Ok(false), Ok(None)) => return Some((call, asker)),
                (_, Ok(Some((Welcome::Accepted(accepted), _)))) => {
                    self.used(call.grant).and_then(|used| {
                        let used =
                            self.orders.grants[call.grant].welcomed(used, &call.hello, &accepted);
                        self.record(
                            call.grant,
                            used.map_err(|it| self.refuse(it, call.hello.volume.as_str()))?,
                        )?;
                        call.came.fds.push(call.gateway);
                        Ok(call.came)
                    })
                }
                // nebd reads in the bytes what went wrong.
                _ => Ok(Answer { bytes: call.came.bytes, fds: Vec::new() }),
            };
        answer(&asker, outcome);
        None
    }

    /// The log is the evidence. A counter would be in nebd's hands.
    fn refuse(&self, asked: GrantViolation, name: &str) -> io::Error {
        tracing::error!(
            nebd = self.orders.nebd,
            %asked,
            name,
            "nebd is refused what it was not started for; its guest may have taken it over, stop \
             both"
        );
        io::Error::other(format!("nebd's porter refuses {asked}"))
    }

    fn used(&self, grant: usize) -> io::Result<Used> {
        let mut record = [0; RECORD_BYTES];
        self.grant_table.read_exact_at(&mut record, (grant * RECORD_BYTES) as u64)?;
        Ok(serde_json::from_slice(&record)?)
    }

    fn record(&self, grant: usize, used: Used) -> io::Result<()> {
        let record = format!("{:RECORD_BYTES$}", serde_json::to_string(&used)?);
        self.grant_table.write_all_at(record.as_bytes(), (grant * RECORD_BYTES) as u64)
    }
}

/// Sends the outcome of an ask, and closes this process's copies of its descriptors.
pub(super) fn answer(asker: &impl AsFd, outcome: io::Result<Answer>) {
    let (first, Answer { bytes, fds }) = match outcome {
        Ok(answer) => (DONE, answer),
        Err(error) => (FAILED, Answer { bytes: error.to_string().into_bytes(), fds: Vec::new() }),
    };
    if let Err(error) =
        fd_passing::send(asker.as_fd(), &[&[first], &bytes[..]].concat(), &borrowed(&fds))
    {
        tracing::debug!(%error, "nebd did not take the porter's answer");
    }
}

fn borrowed(fds: &[OwnedFd]) -> Vec<BorrowedFd<'_>> {
    fds.iter().map(AsFd::as_fd).collect()
}
