//! Start and end of the porter's process, and of its standby.
//!
//! Called by `main`. The porter is forked before nebd has sockets, locks or rings, so it keeps none
//! of them alive. A confined nebd cannot start another one. So the porter has a standby, which
//! sleeps; whichever of the two outlives the other is the porter, and forks a new standby. Both end
//! when nebd ends, and only then: they ignore the signals that stop nebd, which needs them while it
//! stops.

use super::event_loop::{Gone, Orders, SharedState, answer};
use super::files::Files;
use super::{ANSWER_LIMIT, Answer, CURRENT, Porter, wait_for_outcome};
use crate::sandbox::confinement::{self, Reach};
use crate::sys::socket::retry;
use anyhow::Context;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::net::{AddressFamily, Shutdown, SocketFlags, SocketType, shutdown, socketpair};
use rustix::process::{Pid, WaitOptions, waitpid};
use std::ffi::OsString;
use std::io::{self, BufReader, Write};
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::net::UnixStream;
use std::path::PathBuf;
use std::time::Duration;

/// Pause before a porter that has failed ends. Its standby may fail in the same way, and they must
/// not fork without rest.
const FAILURE_PAUSE: Duration = Duration::from_millis(500);

/// A [`Reach`] on its way to the porter. Unlike paths, these strings need not be UTF-8 to be
/// encoded.
type Briefing = (Vec<OsString>, Option<(OsString, OsString)>);

/// A porter that was started. Dropping it ends the porter.
#[derive(Debug)]
pub struct Started {
    pid: Pid,
    asks: OwnedFd,
    briefing: Option<UnixStream>,
}

/// Forks the porter, which will become `user`.
///
/// # Errors
/// If there is no process or descriptor left.
///
/// # Safety
/// This process must have one thread only.
pub unsafe fn start(orders: Orders, user: Option<&str>) -> io::Result<Started> {
    let (asks, heard) =
        socketpair(AddressFamily::UNIX, SocketType::SEQPACKET, SocketFlags::CLOEXEC, None)?;
    let (briefing, briefed) = UnixStream::pair()?;
    // SAFETY: the caller promises that there is one thread.
    if let Some(pid) = unsafe { fork() }? {
        return Ok(Started { pid, asks, briefing: Some(briefing) });
    }
    drop((asks, briefing));
    match prepare(orders, user, heard, &briefed) {
        Ok(shared) => {
            answer(&briefed, Ok(Answer::default()));
            drop(briefed);
            if let Err(error) = serve(&shared) {
                tracing::error!(%error, "nebd's porter has failed");
                std::thread::sleep(FAILURE_PAUSE);
            }
        }
        Err(error) => answer(&briefed, Err(io::Error::other(format!("{error:#}")))),
    }
    // SAFETY: takes a number. Nothing is run that belongs to the end of nebd.
    unsafe { libc::_exit(0) }
}

impl Started {
    /// Names nebd's files, and waits until the porter is confined. This is the last thing that the
    /// porter believes, so no guest may be served before. From now on it is the
    /// [`current`](super::current) one.
    ///
    /// # Errors
    /// Why the porter cannot work.
    pub fn brief(&mut self, reach: &Reach) -> anyhow::Result<()> {
        let mut stream =
            self.briefing.take().context("the porter is briefed twice, this is a defect")?;
        let briefing: Briefing = (
            reach.removed.iter().map(OsString::from).collect(),
            reach.renamed.clone().map(|(from, to)| (from.into(), to.into())),
        );
        stream.write_all(&serde_json::to_vec(&briefing)?)?;
        shutdown(&stream, Shutdown::Write)?;
        wait_for_outcome(&stream)?;
        let porter = Porter(self.asks.try_clone()?);
        CURRENT.set(porter).ok().context("there are two porters, this is a defect")
    }
}

impl Drop for Started {
    /// Waits for the end, so that nothing of a nebd that was stopped is left.
    fn drop(&mut self) {
        self.briefing = None;
        if shutdown(&self.asks, Shutdown::Write).is_ok() && hangs_up(&self.asks, Some(ANSWER_LIMIT))
        {
            reap(self.pid);
        }
    }
}

fn prepare(
    orders: Orders,
    user: Option<&str>,
    asks: OwnedFd,
    briefed: &UnixStream,
) -> anyhow::Result<SharedState> {
    for signal in [libc::SIGTERM, libc::SIGINT, libc::SIGHUP] {
        // SAFETY: no handler is installed.
        unsafe { libc::signal(signal, libc::SIG_IGN) };
    }
    rustix::thread::set_name(c"spline-porter")?;
    // Standard input may lead to a device's supervisor, which learns from it that nebd has ended.
    rustix::stdio::dup2_stdin(rustix::pipe::pipe()?.0)?;
    let (removed, renamed): Briefing = serde_json::from_reader(BufReader::new(briefed))?;
    let reach = Reach {
        removed: removed.into_iter().map(PathBuf::from).collect(),
        renamed: renamed.map(|(from, to)| (from.into(), to.into())),
    };
    let shared =
        SharedState::new(orders, Files::note(&reach).context("look at nebd's files")?, asks)?;
    confinement::enter_as_porter(user, &reach)?;
    Ok(shared)
}

/// Returns, in porter and standby, when nebd has ended.
fn serve(shared: &SharedState) -> io::Result<()> {
    loop {
        let (porter, standby) = UnixStream::pair()?;
        // SAFETY: the porter starts no thread.
        match unsafe { fork() } {
            Ok(Some(pid)) => {
                drop(standby);
                let gone = shared.work(Some(porter.as_fd()))?;
                drop(porter);
                reap(pid);
                if gone == Gone::Nebd {
                    return Ok(());
                }
                tracing::warn!("the standby of nebd's porter has died, another one is started");
            }
            Ok(None) => {
                drop(porter);
                if !hangs_up(&standby, None) || hangs_up(&shared.asks, Some(Duration::ZERO)) {
                    return Ok(());
                }
                tracing::warn!("nebd's porter has died, its standby continues");
            }
            Err(error) => {
                tracing::warn!(%error, "nebd's porter works without a standby");
                return shared.work(None).map(drop);
            }
        }
    }
}

/// Whether the other side ends its stream within `limit`.
fn hangs_up(socket: &impl AsFd, limit: Option<Duration>) -> bool {
    let limit = limit.and_then(|limit| Timespec::try_from(limit).ok());
    let ready = retry(|| Ok(poll(&mut [PollFd::new(socket, PollFlags::RDHUP)], limit.as_ref())?));
    ready.is_ok_and(|ready| ready > 0)
}

fn reap(child: Pid) {
    // Fails if this process was started with SIGCHLD ignored. Then the kernel has reaped the child.
    let _ = retry(|| Ok(waitpid(Some(child), WaitOptions::empty())?));
}

/// Returns the child, and `None` in the child.
///
/// # Safety
/// This process must have one thread only.
unsafe fn fork() -> io::Result<Option<Pid>> {
    // SAFETY: without other threads, the child finds no lock held and no change half made.
    match unsafe { libc::fork() } {
        ..0 => Err(io::Error::last_os_error()),
        pid => Ok(Pid::from_raw(pid)),
    }
}
