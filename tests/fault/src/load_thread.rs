//! A test must watch and stop a workload, whichever protocol it speaks. So each runs on a thread
//! that owns the history, and shares a few counters and flags with the test.

use crate::eventually;
use crate::free_space::FreeSpace;
use crate::history::History;
use crate::ownership::Ownership;
use anyhow::{bail, ensure};
use spline_harness::rounds::rounds;
use spline_types::lock::Mutex;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

/// Time limit for a killed process and its clients to recover. This takes far less, but the machine
/// may be slow.
pub const RECOVERY_LIMIT: Duration = Duration::from_secs(90);

/// The pause of a paced workload before each request.
const PACE: Duration = Duration::from_millis(15);
/// A paced workload keeps its full speed for this long after its test has waited for it. So the
/// fault that follows such a wait meets requests in flight.
const FULL_SPEED_FOR: Duration = Duration::from_millis(250);

/// What every workload shares with its test.
#[derive(Debug, Default)]
pub(crate) struct Control {
    pub(crate) answered: AtomicU64,
    pub(crate) stop: AtomicBool,
    pub(crate) ownership: Ownership,
    pub(crate) free_space: FreeSpace,
    /// From when on the workload pauses between its requests. None if it is not paced.
    paced_from: Mutex<Option<Instant>>,
}

impl Control {
    /// Called before each request.
    pub(crate) fn pace(&self) {
        let paced_from = *self.paced_from.lock();
        if paced_from.is_some_and(|from| from <= Instant::now()) {
            std::thread::sleep(PACE);
        }
    }

    fn hurry(&self) {
        if let Some(from) = &mut *self.paced_from.lock() {
            *from = Instant::now() + FULL_SPEED_FOR;
        }
    }
}

/// A running workload. `S` is what only this kind of workload shares with its test.
pub struct LoadThread<S> {
    name: &'static str,
    control: Arc<Control>,
    pub(crate) shared: Arc<S>,
    thread: JoinHandle<anyhow::Result<History>>,
}

impl<S: Default + Send + Sync + 'static> LoadThread<S> {
    pub(crate) fn spawn(
        name: &'static str,
        run: impl FnOnce(Arc<Control>, Arc<S>) -> anyhow::Result<History> + Send + 'static,
    ) -> Self {
        let control = Arc::new(Control::default());
        let shared = Arc::new(S::default());

        let (its_control, its_shared) = (Arc::clone(&control), Arc::clone(&shared));
        let thread = std::thread::spawn(move || {
            // Callers that wait for progress only see that there is none.
            run(its_control, its_shared).inspect_err(|error| eprintln!("{name}: {error:#}"))
        });
        Self { name, control, shared, thread }
    }

    /// Slows the workload down while its test waits for something else, which leaves the
    /// processors to other tests. The pauses count as waits for answers. A test with several
    /// rounds, as in `make soak`, keeps the full speed.
    pub fn paced(self) -> Self {
        if rounds(1) == 1 {
            *self.control.paced_from.lock() = Some(Instant::now() + FULL_SPEED_FOR);
        }
        self
    }

    /// Requests answered so far.
    pub fn answered(&self) -> u64 {
        self.control.answered.load(Ordering::Acquire)
    }

    /// Another gateway is about to open the volume: from now on, errors may say that the session is
    /// lost.
    pub fn threaten(&self) {
        self.control.ownership.threaten();
    }

    /// Another gateway serves the volume from now on. Waits for the error that says so, and for the
    /// answers to all requests in flight. Returns the history, in which these requests may have
    /// been executed or not.
    ///
    /// # Errors
    /// If a later request is served, or another defect was found.
    pub fn end_of_ownership(self) -> anyhow::Result<History> {
        self.control.ownership.end(Instant::now());
        eventually("the session to be over", || Ok(self.thread.is_finished()))?;
        self.join()
    }

    /// Decides whether its writes may be refused.
    pub fn free_space(&self) -> &FreeSpace {
        &self.control.free_space
    }

    /// Waits for `count` further answers.
    ///
    /// # Errors
    /// If they take too long, or the workload has found a defect.
    pub fn wait_for_progress(&self, count: u64) -> anyhow::Result<()> {
        let wanted = self.answered() + count;
        eventually(&format!("requests of the {} to be answered", self.name), || {
            self.control.hurry();
            Ok(self.answered() >= wanted || self.thread.is_finished())
        })?;
        ensure!(self.answered() >= wanted, "workload ended: answered={}", self.answered());
        Ok(())
    }

    /// Begins [`Self::finish`] without waiting for it.
    pub fn stop(&self) {
        self.control.stop.store(true, Ordering::Release);
    }

    /// Stops sending, waits for all answers, reads all blocks and returns the history.
    ///
    /// # Errors
    /// The defect that the workload has found.
    pub fn finish(self) -> anyhow::Result<History> {
        self.stop();
        self.join()
    }

    /// Waits for `count` further answers, and finishes.
    ///
    /// # Errors
    /// As [`Self::wait_for_progress`] and [`Self::finish`].
    pub fn finish_after(self, count: u64) -> anyhow::Result<()> {
        self.wait_for_progress(count)?;
        self.finish().map(drop)
    }

    fn join(self) -> anyhow::Result<History> {
        match self.thread.join() {
            Ok(outcome) => outcome,
            Err(_) => bail!("workload panicked"),
        }
    }
}
