//! How the two processes of a mount find each other if they run in different containers, and so can
//! not start one another.
//!
//! The process that lacks the other makes an [`Offer`]: a socket in the mount's `pair_dir`, whose
//! extension is the missing role. The [`Supervisor`] of that role connects, reads a command line,
//! and starts the process with the connection as its standard input. From there on all is as in
//! [`pair`](crate::pair). Must not know FUSE.

use crate::pair::{Arguments, Descriptors, Mount, Role};
use anyhow::{Context, ensure};
use clap::Parser;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::fs::inotify;
use rustix::io::Errno;
use rustix::net::{
    AddressFamily, RecvFlags, SendFlags, SocketAddrUnix, SocketFlags, SocketType, accept_with,
    bind, connect, listen, recv, send, socket_with,
};
use spline_process::logs;
use std::ffi::OsStr;
use std::hash::{BuildHasher, RandomState};
use std::os::fd::OwnedFd;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::process::Child;
use std::time::Duration;
use std::{env, fs, io};

/// How often both sides look for each other while there is an offer.
pub(crate) const POLL: Duration = Duration::from_millis(20);
/// How often an idle supervisor looks for children that have ended.
const IDLE_POLL: Timespec = Timespec { tv_sec: 1, tv_nsec: 0 };
const COMMAND_LINE_BYTES_MAX: usize = 64 << 10;
/// How long a supervisor waits for each of the two messages. An offer that is slower is made again.
const MESSAGE_LIMIT: Timespec = Timespec { tv_sec: 2, tv_nsec: 0 };

/// Asks for a process of one role, until it is dropped.
pub(crate) struct Offer {
    listener: OwnedFd,
    path: PathBuf,
    role: Role,
}

impl Offer {
    pub(crate) fn make(dir: &Path, role: Role) -> io::Result<Self> {
        // Pids repeat among containers.
        let unfinished = dir.join(format!("{:016x}", RandomState::new().hash_one(0)));
        let listener = socket(SocketFlags::NONBLOCK)?;
        bind(&listener, &SocketAddrUnix::new(&unfinished)?)?;
        listen(&listener, 1)?;

        // A supervisor removes an offer that refuses it, so the name comes last.
        let path = unfinished.with_extension(role.word());
        fs::rename(unfinished, &path)?;
        Ok(Self { listener, path, role })
    }

    /// The socket to the new process, once a supervisor has come. Does not wait.
    pub(crate) fn hand_over(
        &self,
        mount: &Mount,
        descriptors: &Descriptors,
    ) -> io::Result<Option<OwnedFd>> {
        let socket = match accept_with(&self.listener, SocketFlags::CLOEXEC) {
            Err(Errno::AGAIN) => return Ok(None),
            accepted => accepted?,
        };

        let line = mount.arguments(self.role).join(OsStr::new("\0"));
        send(&socket, line.as_bytes(), SendFlags::NOSIGNAL)?;
        descriptors.send(&socket)?;
        Ok(Some(socket))
    }
}

impl Drop for Offer {
    fn drop(&mut self) {
        let _ = fs::remove_file(&self.path);
    }
}

/// `spline-mount supervise ROLE --pair-dir DIR`: starts a process for each offer of one role.
#[derive(Parser)]
pub struct Supervisor {
    #[arg(value_parser = ["supervise"])]
    _word: String,
    role: Role,
    #[arg(long)]
    pair_dir: PathBuf,
}

impl Supervisor {
    /// `None` for every other command line.
    pub fn of_process() -> Option<Self> {
        Self::try_parse().ok()
    }

    /// Runs for ever. The processes that it has started do not need it.
    ///
    /// # Errors
    /// If the directory can not be read.
    pub fn run(&self) -> anyhow::Result<()> {
        logs::init("mount supervisor", false)?;
        let dir = &self.pair_dir;
        let unreadable = || format!("can not read the directory: path={}", dir.display());

        // A node may have used up its watches.
        let changes = watch(dir).ok();
        let mut children = Vec::<Child>::new();
        loop {
            children.retain_mut(|child| matches!(child.try_wait(), Ok(None)));

            let mut has_offers = false;
            for entry in fs::read_dir(dir).with_context(unreadable)? {
                let offer = entry.with_context(unreadable)?.path();
                if offer.extension() != Some(self.role.word().as_ref()) {
                    continue;
                }
                has_offers = true;
                match self.take(&offer) {
                    Ok(child) => children.extend(child),
                    Err(error) => tracing::warn!(error = format!("{error:#}"), "a mount waits"),
                }
            }

            match &changes {
                Some(changes) if !has_offers => wait_for_change(changes),
                _ => std::thread::sleep(POLL),
            }
        }
    }

    /// `None` if the offer is over.
    fn take(&self, offer: &Path) -> anyhow::Result<Option<Child>> {
        let socket = socket(SocketFlags::NONBLOCK)?;
        match connect(&socket, &SocketAddrUnix::new(offer)?) {
            Err(Errno::CONNREFUSED) => {
                tracing::warn!("both processes of a mount have died, so its calls fail");
                return Ok(fs::remove_file(offer).map(|()| None)?);
            }
            Err(Errno::NOENT | Errno::AGAIN) => return Ok(None),
            connected => connected?,
        }

        let mut line = vec![0; COMMAND_LINE_BYTES_MAX];
        wait_for_message(&socket)?;
        let length = match recv(&socket, &mut line[..], RecvFlags::empty()) {
            Ok((0, _)) | Err(Errno::CONNRESET) => return Ok(None),
            received => received?.0,
        };
        let program = env::current_exe()?;
        let words = line[..length].split(|byte| *byte == 0).map(OsStr::from_bytes);
        let Arguments { mount, .. } =
            Arguments::try_parse_from([program.as_os_str()].into_iter().chain(words))?;

        // The new process expects the descriptors to be there.
        wait_for_message(&socket)?;
        rustix::io::ioctl_fionbio(&socket, false)?;
        Ok(Some(mount.spawn(&program, self.role, socket)?))
    }
}

fn socket(flags: SocketFlags) -> io::Result<OwnedFd> {
    let flags = flags | SocketFlags::CLOEXEC;
    Ok(socket_with(AddressFamily::UNIX, SocketType::SEQPACKET, flags, None)?)
}

/// A descriptor that becomes readable when an offer gets its name.
fn watch(dir: &Path) -> io::Result<OwnedFd> {
    let changes = inotify::init(inotify::CreateFlags::CLOEXEC | inotify::CreateFlags::NONBLOCK)?;
    inotify::add_watch(&changes, dir, inotify::WatchFlags::MOVED_TO)?;
    Ok(changes)
}

fn wait_for_change(changes: &OwnedFd) {
    // The directory is read next, whatever has happened.
    let _ = poll(&mut [PollFd::new(changes, PollFlags::IN)], Some(&IDLE_POLL));
    while rustix::io::read(changes, &mut [0; 4096]).is_ok() {}
}

fn wait_for_message(socket: &OwnedFd) -> anyhow::Result<()> {
    let ready = poll(&mut [PollFd::new(socket, PollFlags::IN)], Some(&MESSAGE_LIMIT))?;
    ensure!(ready > 0, "its other process is silent");
    Ok(())
}
