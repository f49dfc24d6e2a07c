//! Keeps track of the nebds that have borrowed a volume's file, and of operations that they have
//! left in the kernel.
//!
//! Used by lent links, which may end and begin again while a nebd keeps the file.
//! `no_late_duplicate`: a killed nebd may have left writes in the kernel. They must end before
//! another nebd gets the file; the pipe of each loan tells when they have ([`spline_link::loan`]).

use rustix::event::{PollFd, PollFlags, Timespec, poll};
use spline_link::InstanceId;
use spline_types::lock::Mutex;
use std::os::fd::OwnedFd;
use std::time::{Duration, Instant};

/// How often the pipes are checked while somebody waits for one.
const LOOK_EVERY: Duration = Duration::from_millis(5);
/// Most borrowers of one volume, enough for the threads of a few nebds. Each takes a descriptor.
const BORROWERS_MAX: usize = 128;

/// The borrowers of one volume.
#[derive(Default)]
pub(crate) struct Loans(Mutex<Vec<Borrower>>);

struct Borrower {
    /// The nebd, or the thread of it, that has borrowed the file.
    instance: InstanceId,
    /// The pipe of the loan. Hangs up when no operation of the borrower runs any more.
    watch: OwnedFd,
    /// The borrower has a link.
    is_here: bool,
    /// Its running requests and their bytes, as it last reported them.
    load: (u32, u64),
}

impl Borrower {
    fn has_ended(&self) -> bool {
        // The kernel always reports a hang-up, also without a requested event.
        let mut fds = [PollFd::new(&self.watch, PollFlags::empty())];
        let now = Timespec { tv_sec: 0, tv_nsec: 0 };
        poll(&mut fds, Some(&now)).is_ok() && fds[0].revents().contains(PollFlags::HUP)
    }
}

impl Loans {
    /// Adds a borrower with a link. Returns false if there are too many.
    pub(crate) fn begin(&self, instance: InstanceId, watch: OwnedFd) -> bool {
        let mut borrowers = self.0.lock();
        borrowers.retain(|borrower| {
            borrower.instance != instance && (borrower.is_here || !borrower.has_ended())
        });
        let has_room = borrowers.len() < BORROWERS_MAX;
        if has_room {
            borrowers.push(Borrower { instance, watch, is_here: true, load: (0, 0) });
        }
        has_room
    }

    /// Returns all borrowers, for the next process of this gateway.
    pub(crate) fn all(&self) -> Vec<(InstanceId, OwnedFd)> {
        let borrowers = self.0.lock();
        // Left out if this process has no descriptor left. The next process then takes the borrower
        // for a new one.
        borrowers
            .iter()
            .filter_map(|one| Some((one.instance, one.watch.try_clone().ok()?)))
            .collect()
    }

    /// Records a borrower's running requests and their bytes.
    pub(crate) fn loaded(&self, instance: InstanceId, load: (u32, u64)) {
        if let Some(borrower) =
            self.0.lock().iter_mut().find(|borrower| borrower.instance == instance)
        {
            borrower.load = load;
        }
    }

    /// Notes that a borrower's link has ended. The borrower may reconnect, or be dead.
    pub(crate) fn left(&self, instance: InstanceId) {
        if let Some(borrower) =
            self.0.lock().iter_mut().find(|borrower| borrower.instance == instance)
        {
            (borrower.is_here, borrower.load) = (false, (0, 0));
        }
    }

    /// Removes a borrower that has reported that it closed the file.
    pub(crate) fn returned(&self, instance: InstanceId) {
        self.0.lock().retain(|borrower| borrower.instance != instance);
    }

    /// Waits until no operation runs of borrowers without a link, apart from `instance`. Returns
    /// false if that takes longer than `limit`: then one of them may still write.
    pub(crate) async fn settled(&self, instance: InstanceId, limit: Duration) -> bool {
        let give_up_at = Instant::now() + limit;
        loop {
            let is_settled = {
                let mut borrowers = self.0.lock();
                borrowers.retain(|borrower| borrower.is_here || !borrower.has_ended());
                borrowers.iter().all(|borrower| borrower.is_here || borrower.instance == instance)
            };
            if is_settled || Instant::now() >= give_up_at {
                return is_settled;
            }
            tokio::time::sleep(LOOK_EVERY).await;
        }
    }

    /// Whether any nebd has the file, or an operation of one still runs.
    pub(crate) fn any(&self) -> bool {
        self.0.lock().iter().any(|borrower| !borrower.has_ended())
    }

    /// The number of borrowers with a link, their running requests, and the bytes of these.
    pub(crate) fn load(&self) -> (usize, u32, u64) {
        let borrowers = self.0.lock();
        let sum = |(requests, bytes), borrower: &Borrower| {
            (requests + borrower.load.0, bytes + borrower.load.1)
        };
        let (requests, bytes) = borrowers.iter().fold((0, 0), sum);
        (borrowers.iter().filter(|borrower| borrower.is_here).count(), requests, bytes)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_file_is_free_when_the_last_operation_of_a_dead_borrower_has_ended() {
        let (long, short) = (Duration::from_secs(60), Duration::from_millis(20));
        let loans = Loans::default();
        let (old, new) = (InstanceId(1), InstanceId(2));
        let (watch, alive) = std::io::pipe().expect("a pipe");
        assert!(loans.begin(old, watch.into()));
        assert!(loans.settled(new, long).await, "one that has a link is not waited for");
        loans.left(old);
        assert!(!loans.settled(new, short).await && loans.any());
        assert!(loans.settled(old, long).await, "it may come back");
        let dying = tokio::spawn(async move { drop(alive) });
        assert!(loans.settled(new, long).await && !loans.any());
        dying.await.expect("ends");
    }
}
