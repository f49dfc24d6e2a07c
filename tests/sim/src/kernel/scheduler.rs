//! Simulated time, and which thread runs next.
//!
//! A thread runs until it waits, and that takes no simulated time. A thread that is woken runs
//! after a random delay, which decides the order of threads.

use super::ProcessId;
use super::context::Context;
use crate::kernel::HostId;
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, BinaryHeap, VecDeque};
use std::time::Duration;

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub(crate) struct ThreadId(usize);

/// What a thread can wait for.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) enum Event {
    Never,
    /// By its address.
    Futex(usize),
    /// By its descriptor.
    Epoll(libc::c_int),
    ThreadEnd(libc::pthread_t),
    ProcessEnd(ProcessId),
    /// A thread of this host begins to wait for its disk.
    DiskRequest(HostId),
    /// The stall of some disk begins.
    Stall,
    /// The simulation's own, by name.
    Named(&'static str),
}

struct Thread {
    process: ProcessId,
    pthread: libc::pthread_t,
    /// `None` while it runs, and after its end.
    context: Option<Context>,
    /// How often it has run. Entries of the queue with another number are out of date.
    turn: u64,
    is_woken: bool,
}

pub(crate) struct Scheduler {
    now: Duration,
    random: SmallRng,
    /// Longest delay of a thread that is woken.
    pub(crate) delay_max: Duration,
    threads: Vec<Thread>,
    current: ThreadId,
    /// When threads are due, each with its turn.
    queue: BinaryHeap<Reverse<(Duration, ThreadId, u64)>>,
    waiting: BTreeMap<Event, VecDeque<ThreadId>>,
    dead: BTreeSet<ProcessId>,
    /// Each with the threads that became due meanwhile.
    paused: BTreeMap<ProcessId, BTreeSet<ThreadId>>,
}

impl Scheduler {
    pub(super) fn new(seed: u64) -> Self {
        Self {
            now: Duration::ZERO,
            random: SmallRng::seed_from_u64(seed),
            delay_max: Duration::from_micros(20),
            threads: Vec::new(),
            current: ThreadId(0),
            queue: BinaryHeap::new(),
            waiting: BTreeMap::new(),
            dead: BTreeSet::new(),
            paused: BTreeMap::new(),
        }
    }

    pub(crate) fn now(&self) -> Duration {
        self.now
    }

    pub(super) fn advance_to(&mut self, time: Duration) {
        self.now = self.now.max(time);
    }

    /// The process of the calling thread.
    pub(crate) fn process(&self) -> ProcessId {
        self.threads[self.current.0].process
    }

    pub(crate) fn spawn(
        &mut self,
        process: ProcessId,
        main: impl FnOnce() + 'static,
    ) -> libc::pthread_t {
        let context = Context::new(main);
        let pthread = context.pthread;
        let context = Some(context);
        self.threads.push(Thread { process, pthread, context, turn: 0, is_woken: false });
        self.run_soon(ThreadId(self.threads.len() - 1));
        pthread
    }

    /// Whether a thread other than the caller has ended.
    pub(crate) fn has_ended(&self, pthread: libc::pthread_t) -> bool {
        self.threads.iter().any(|thread| thread.pthread == pthread && thread.context.is_none())
    }

    pub(crate) fn is_alive(&self, process: ProcessId) -> bool {
        !self.dead.contains(&process)
    }

    pub(super) fn kill(&mut self, process: ProcessId) {
        self.dead.insert(process);
        self.announce(Event::ProcessEnd(process), usize::MAX);
    }

    /// Stops a process as SIGSTOP does.
    pub(crate) fn pause(&mut self, process: ProcessId) {
        self.paused.entry(process).or_default();
    }

    pub(crate) fn resume(&mut self, process: ProcessId) {
        for thread in self.paused.remove(&process).unwrap_or_default() {
            self.run_soon(thread);
        }
    }

    /// Wakes up to `most` threads that wait for an event. Returns how many.
    pub(crate) fn announce(&mut self, event: Event, most: usize) -> usize {
        let mut woken = 0;
        while woken < most
            && let Some(thread) = self.waiting.get_mut(&event).and_then(VecDeque::pop_front)
        {
            if self.is_alive(self.threads[thread.0].process) {
                self.threads[thread.0].is_woken = true;
                self.run_soon(thread);
                woken += 1;
            }
        }
        woken
    }

    /// Notes what the calling thread is about to wait for.
    pub(super) fn block(&mut self, event: Event, limit: Option<Duration>) {
        if event != Event::Never {
            self.waiting.entry(event).or_default().push_back(self.current);
        }
        if let Some(limit) = limit {
            self.run_after(self.current, limit);
        }
    }

    /// Ends the wait of the calling thread. Returns whether the event was announced.
    pub(super) fn unblock(&mut self, event: Event) -> bool {
        if let Some(waiting) = self.waiting.get_mut(&event) {
            waiting.retain(|thread| *thread != self.current);
            if waiting.is_empty() {
                self.waiting.remove(&event);
            }
        }
        std::mem::take(&mut self.threads[self.current.0].is_woken)
    }

    fn run_soon(&mut self, thread: ThreadId) {
        self.run_after(thread, Duration::ZERO);
    }

    fn run_after(&mut self, thread: ThreadId, time: Duration) {
        let delay = self.random.random_range(1..=self.delay_max.as_nanos() as u64);
        let due = self.now.saturating_add(time).saturating_add(Duration::from_nanos(delay));
        self.queue.push(Reverse((due, thread, self.threads[thread.0].turn)));
    }

    pub(super) fn next_due(&self) -> Option<Duration> {
        self.queue.peek().map(|Reverse((due, ..))| *due)
    }

    /// Takes the first entry of the queue, and its thread if that may run.
    pub(super) fn take_next(&mut self) -> Option<(ThreadId, Context)> {
        let Reverse((due, id, turn)) = self.queue.pop()?;
        self.advance_to(due);

        let thread = &mut self.threads[id.0];
        if thread.turn != turn || self.dead.contains(&thread.process) {
            return None;
        }
        if let Some(deferred) = self.paused.get_mut(&thread.process) {
            deferred.insert(id);
            return None;
        }

        thread.turn += 1;
        self.current = id;
        Some((id, thread.context.take()?))
    }

    /// Takes a thread back that has run; without its context if it has ended.
    pub(super) fn put_back(&mut self, id: ThreadId, context: Option<Context>) {
        if context.is_none() {
            self.announce(Event::ThreadEnd(self.threads[id.0].pthread), usize::MAX);
        }
        self.threads[id.0].context = context;
    }
}
