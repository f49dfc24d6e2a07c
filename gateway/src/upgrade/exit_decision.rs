//! Decides whether a process ends because it is told to stop, or because another one replaces it.
//! Whichever comes first wins: a stop cancels an upgrade that is not committed; after the commit,
//! the stop is meant for the new process.
//!
//! Called by the gateway and by the sender of the handover.

use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::process::{Pid, PidfdFlags, Signal, pidfd_open, pidfd_send_signal};
use spline_types::lock::Mutex;
use std::io;
use std::time::Duration;

/// The decision, once there is one.
#[derive(Debug, Default)]
pub(crate) struct ExitDecision(Mutex<Option<ExitReason>>);

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum ExitReason {
    Stop,
    Handover,
}

/// The result of a committed upgrade.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Outcome {
    /// The process `pid` has replaced this one.
    Replaced { pid: u32 },
    /// Neither process can serve.
    Broken,
}

impl ExitDecision {
    /// Called when this process is told to stop. Returns false if another process has replaced this
    /// one, or is about to.
    pub(crate) fn decide_stop(&self) -> bool {
        *self.0.lock().get_or_insert(ExitReason::Stop) == ExitReason::Stop
    }

    /// Commits an upgrade: `tell` sends the commit to the new process. Returns `None` if this
    /// process is stopping instead. If `tell` fails, nothing is decided.
    ///
    /// # Errors
    /// Those of `tell`.
    pub(crate) fn decide_handover<E>(
        &self,
        tell: impl FnOnce() -> Result<(), E>,
    ) -> Result<Option<()>, E> {
        // A stop in the meantime waits for this lock.
        let mut decided = self.0.lock();
        if *decided == Some(ExitReason::Stop) {
            return Ok(None);
        }
        tell()?;
        *decided = Some(ExitReason::Handover);
        Ok(Some(()))
    }
}

/// Tells the process that has replaced this one to stop, and waits until it has ended, at most for
/// `limit`. If this process ended first, a service manager that does not know the new main process
/// yet would kill it.
///
/// # Errors
/// If the process can not be signalled, for example because it has ended.
pub(crate) async fn stop_successor(pid: u32, limit: Duration) -> io::Result<()> {
    let pid = i32::try_from(pid).ok().and_then(Pid::from_raw).ok_or(io::ErrorKind::NotFound)?;
    let process = pidfd_open(pid, PidfdFlags::empty())?;
    pidfd_send_signal(&process, Signal::TERM)?;
    let limit = Timespec { tv_sec: limit.as_secs() as i64, tv_nsec: 0 };
    let ended = tokio::task::spawn_blocking(move || {
        poll(&mut [PollFd::new(&process, PollFlags::IN)], Some(&limit)).map_err(io::Error::from)
    });
    match ended.await.map_err(io::Error::other)?? {
        0 => Err(io::ErrorKind::TimedOut.into()),
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_comes_first_decides() {
        let told = || Ok::<(), ()>(());
        let decision = ExitDecision::default();
        assert!(decision.decide_stop() && decision.decide_stop());
        assert_eq!(
            decision.decide_handover(|| -> Result<(), ()> { panic!("is told nothing") }),
            Ok(None)
        );
        let decision = ExitDecision::default();
        assert_eq!(decision.decide_handover(told), Ok(Some(())));
        assert!(!decision.decide_stop());
        let decision = ExitDecision::default();
        assert_eq!(decision.decide_handover(|| Err("gone")), Err("gone"));
        assert!(decision.decide_stop(), "an upgrade that nobody was told of decides nothing");
    }

    #[tokio::test]
    async fn a_successor_is_told_and_waited_for() {
        let mut sleeper = std::process::Command::new("sleep").arg("600").spawn().expect("starts");
        stop_successor(sleeper.id(), Duration::from_secs(20)).await.expect("ends");
        assert!(!sleeper.wait().expect("has ended").success());
        assert!(stop_successor(0, Duration::ZERO).await.is_err());
    }
}
