//! epoll. Used by the threads that own an instance, and by the link. Must not know: what is
//! watched.

use rustix::event::Timespec;
use rustix::event::epoll::{self, CreateFlags, Event, EventData, EventFlags};
use rustix::io::Errno;
use std::io;
use std::os::fd::{BorrowedFd, OwnedFd};
use std::sync::Arc;
use std::time::Duration;

/// Events returned by one wait. The next wait returns the rest.
const EVENTS_MAX: usize = 128;

/// One epoll instance. Its clones are the same instance.
#[derive(Clone, Debug)]
pub struct Poller {
    epoll: Arc<OwnedFd>,
}

impl Poller {
    /// An empty one.
    ///
    /// # Errors
    /// If there is no descriptor left.
    pub fn new() -> io::Result<Self> {
        Ok(Self { epoll: Arc::new(epoll::create(CreateFlags::CLOEXEC)?) })
    }

    /// Watches `fd` for `flags`. Its events carry `token`. Closing the last copy of the descriptor
    /// ends it.
    ///
    /// # Errors
    /// Those of epoll_ctl.
    pub fn add(&self, fd: BorrowedFd<'_>, token: u64, flags: EventFlags) -> io::Result<()> {
        Ok(epoll::add(&self.epoll, fd, EventData::new_u64(token), flags)?)
    }

    /// Watches `fd` for other `flags` than before.
    ///
    /// # Errors
    /// Those of epoll_ctl.
    pub fn modify(&self, fd: BorrowedFd<'_>, token: u64, flags: EventFlags) -> io::Result<()> {
        Ok(epoll::modify(&self.epoll, fd, EventData::new_u64(token), flags)?)
    }

    /// Stops watching `fd`, which stays open.
    pub fn remove(&self, fd: BorrowedFd<'_>) {
        // Fails only if `fd` is not watched.
        let _ = epoll::delete(&self.epoll, fd);
    }

    /// Waits until something is ready or `timeout` has passed. The timeout is rounded up, so that a
    /// deadline is over after it. Fills `ready` with tokens and flags.
    ///
    /// # Errors
    /// Those of epoll_wait, except an interruption.
    pub fn wait(
        &self,
        ready: &mut Vec<(u64, EventFlags)>,
        timeout: Option<Duration>,
    ) -> io::Result<()> {
        ready.clear();
        let timeout = timeout.map(|limit| {
            let limit = limit + Duration::from_micros(999);
            Timespec {
                tv_sec: limit.as_secs().min(3600) as i64,
                tv_nsec: limit.subsec_nanos().into(),
            }
        });
        let unset = Event { flags: EventFlags::empty(), data: EventData::new_u64(0) };
        let mut events = [unset; EVENTS_MAX];
        match epoll::wait(&self.epoll, &mut events[..], timeout.as_ref()) {
            Ok(count) => {
                ready.extend(events[..count].iter().map(|event| (event.data.u64(), event.flags)))
            }
            Err(Errno::INTR) => {}
            Err(error) => return Err(error.into()),
        }
        Ok(())
    }
}
