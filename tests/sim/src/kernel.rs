//! The simulated operating system: hosts, processes, threads, clocks, sockets and disks, all on one
//! real thread.
//!
//! The product reaches it through [`crate::interposition`], the simulation's own code directly.
//! Must not know the product. Everything here follows from the seed.

pub(crate) mod clock;
mod context;
pub(crate) mod descriptors;
pub(crate) mod disk;
pub(crate) mod file;
pub(crate) mod network;
pub(crate) mod scheduler;

use crate::kernel::clock::Clock;
use crate::kernel::context::Context;
use crate::kernel::descriptors::{Descriptor, Descriptors};
use crate::kernel::disk::{Disk, Loss};
use crate::kernel::network::Network;
use crate::kernel::scheduler::{Event, Scheduler, ThreadId};
use fnv::FnvHasher;
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use std::cell::RefCell;
use std::hash::Hash;
use std::net::Ipv4Addr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

/// Paths below this one lie on a disk that all hosts have mounted.
pub(crate) const SHARED_DIR: &str = "/simulated/shared";
const BOOT_ID: &str = "/proc/sys/kernel/random/boot_id";
/// It has another number each time that it is opened.
pub(crate) const UUID: &str = "/proc/sys/kernel/random/uuid";

/// A simulated machine, or the part of one that has its own processes and disk.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) struct HostId(pub(crate) usize);

impl HostId {
    /// The host of the simulation's own threads. It has the shared disk, and never fails.
    pub(crate) const DIRECTOR: Self = Self(0);

    pub(crate) fn address(self) -> Ipv4Addr {
        Ipv4Addr::new(192, 0, 2, self.0 as u8 + 1)
    }

    pub(crate) fn at(address: Ipv4Addr) -> Option<Self> {
        let [192, 0, 2, last @ 1..=255] = address.octets() else { return None };
        Some(Self(usize::from(last) - 1))
    }
}

/// A simulated process. Numbers are never used again.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) struct ProcessId(usize);

/// An error number of the C library.
pub(crate) type Errno = libc::c_int;

pub(crate) struct Host {
    pub(crate) name: String,
    /// The host whose address it has: itself, except after [`Kernel::share_machine`].
    pub(crate) machine: HostId,
    pub(crate) clock: Clock,
    pub(crate) disk: Disk,
}

pub(crate) struct Kernel {
    pub(crate) random: SmallRng,
    pub(crate) scheduler: Scheduler,
    pub(crate) hosts: Vec<Host>,
    pub(crate) network: Network,
    pub(crate) descriptors: Descriptors,
    /// Of everything that has happened: which thread ran when, what it sent and what it logged.
    pub(crate) hash: FnvHasher,
    /// The host of each process.
    processes: Vec<HostId>,
}

struct Global(RefCell<Option<Kernel>>);

// SAFETY: only the thread that calls `run` uses the kernel. It can not be a thread-local value,
// because each simulated thread has thread-local values of its own.
unsafe impl Sync for Global {}

static KERNEL: Global = Global(RefCell::new(None));
static IS_INSIDE: AtomicBool = AtomicBool::new(false);

/// Whether the caller is a simulated thread.
pub(crate) fn is_inside() -> bool {
    IS_INSIDE.load(Ordering::Relaxed)
}

/// Gives the caller the real operating system, to report and to exit.
pub(crate) fn leave() {
    IS_INSIDE.store(false, Ordering::Relaxed);
}

/// Calls `work` with the kernel. It must not block.
pub(crate) fn with<T>(work: impl FnOnce(&mut Kernel) -> T) -> T {
    let mut kernel = KERNEL.0.borrow_mut();
    work(kernel.as_mut().expect("a simulation runs"))
}

/// The simulated time since the start.
pub(crate) fn now() -> Duration {
    with(|kernel| kernel.scheduler.now())
}

/// Lets other threads run until `event` is announced, or `limit` has passed. Returns whether it
/// was announced.
pub(crate) fn wait(event: Event, limit: Option<Duration>) -> bool {
    with(|kernel| kernel.scheduler.block(event, limit));
    Context::suspend();
    with(|kernel| kernel.scheduler.unblock(event))
}

/// Lets other threads run for so long.
pub(crate) fn sleep(time: Duration) {
    wait(Event::Never, Some(time));
}

/// Runs a simulation whose first thread is `director`, which must end the real process. Returns if
/// all threads wait for ever.
pub(crate) fn run(seed: u64, director: impl FnOnce() + 'static) {
    let mut random = SmallRng::seed_from_u64(seed);
    let mut kernel = Kernel {
        scheduler: Scheduler::new(random.random()),
        network: Network::new(random.random()),
        random,
        hosts: Vec::new(),
        descriptors: Descriptors::default(),
        hash: FnvHasher::default(),
        processes: Vec::new(),
    };
    kernel.add_host("director", Clock::EXACT);
    kernel.spawn_process(HostId::DIRECTOR, director);
    *KERNEL.0.borrow_mut() = Some(kernel);

    while let Some((thread, mut context)) = with(Kernel::next_thread) {
        IS_INSIDE.store(true, Ordering::Relaxed);
        let has_ended = context.resume();
        leave();
        with(|kernel| kernel.scheduler.put_back(thread, (!has_ended).then_some(context)));
    }
}

impl Kernel {
    /// Delivers packets until a thread is due, and takes that thread.
    fn next_thread(&mut self) -> Option<(ThreadId, Context)> {
        loop {
            let thread_due = self.scheduler.next_due();
            match self.network.next_due().filter(|at| thread_due.is_none_or(|due| *at < due)) {
                Some(at) => {
                    self.scheduler.advance_to(at);
                    self.on_network(|network, now| network.deliver_next(now));
                }
                None => {
                    thread_due?;
                    if let Some((thread, context)) = self.scheduler.take_next() {
                        (thread, self.scheduler.now()).hash(&mut self.hash);
                        return Some((thread, context));
                    }
                }
            }
        }
    }

    /// Calls `work` with the network and the time, and wakes those whose sockets have changed.
    pub(crate) fn on_network<T>(&mut self, work: impl FnOnce(&mut Network, Duration) -> T) -> T {
        let result = work(&mut self.network, self.scheduler.now());
        while let Some(descriptor) = self.network.take_changed() {
            self.notify(descriptor);
        }
        result
    }

    /// Tells the epoll instance that watches a descriptor to look at it.
    pub(crate) fn notify(&mut self, descriptor: libc::c_int) {
        if let Some(epoll) = self.descriptors.mark_ready(descriptor) {
            self.scheduler.announce(Event::Epoll(epoll), 1);
        }
    }

    pub(crate) fn add_host(&mut self, name: &str, clock: Clock) -> HostId {
        let host = HostId(self.hosts.len());
        let disk = Disk::new(self.random.random());
        self.hosts.push(Host { name: name.to_owned(), machine: host, clock, disk });
        self.power_on(host);
        host
    }

    /// Gives a new host the address and the clock of another.
    pub(crate) fn share_machine(&mut self, host: HostId, machine: HostId) {
        self.hosts[host.0].clock = self.hosts[machine.0].clock;
        self.hosts[host.0].machine = machine;
    }

    /// The host of the calling thread.
    pub(crate) fn host_id(&self) -> HostId {
        self.processes[self.scheduler.process().0]
    }

    /// As [`Kernel::host_id`].
    pub(crate) fn host(&self) -> &Host {
        &self.hosts[self.host_id().0]
    }

    pub(crate) fn disk(&mut self, host: HostId) -> &mut Disk {
        &mut self.hosts[host.0].disk
    }

    /// Notes something that may begin the stall of a host's disk.
    pub(crate) fn trigger_stall(&mut self, host: HostId, what: &str) {
        if self.disk(host).stall.as_mut().is_some_and(|stall| stall.begins_with(what)) {
            self.scheduler.announce(Event::Stall, usize::MAX);
        }
    }

    /// Starts a process. It ends with all its threads when `main` returns.
    pub(crate) fn spawn_process(
        &mut self,
        host: HostId,
        main: impl FnOnce() + 'static,
    ) -> ProcessId {
        let process = ProcessId(self.processes.len());
        self.processes.push(host);
        self.scheduler.spawn(process, move || {
            main();
            with(|kernel| kernel.kill(process));
        });
        process
    }

    /// Ends a process as SIGKILL does: no destructor runs. Its memory is not freed.
    pub(crate) fn kill(&mut self, process: ProcessId) {
        self.scheduler.kill(process);
        for descriptor in self.descriptors.sockets_of(process) {
            self.close(descriptor);
        }
    }

    pub(crate) fn close(&mut self, descriptor: libc::c_int) {
        if let Some(Descriptor::Socket(socket)) = self.descriptors.remove(descriptor) {
            self.on_network(|network, now| network.close(socket, now));
        }
    }

    pub(crate) fn processes_of(&self, host: HostId) -> Vec<ProcessId> {
        let all = (0..self.processes.len()).map(ProcessId);
        all.filter(|it| self.processes[it.0] == host && self.scheduler.is_alive(*it)).collect()
    }

    /// Cuts a host's power. Its peers are not told. Returns how many pages were not durable.
    pub(crate) fn power_off(&mut self, host: HostId, loss: Loss) -> usize {
        self.network.power_off(host);
        for process in self.processes_of(host) {
            self.kill(process);
        }
        self.disk(host).cut_power(loss)
    }

    /// Gives a file a random number as its content.
    pub(crate) fn install_random(&mut self, host: HostId, path: &str) {
        let number = format!("{:032x}\n", self.random.random::<u128>());
        self.disk(host).install(path, number.as_bytes());
    }

    pub(crate) fn power_on(&mut self, host: HostId) {
        self.install_random(host, BOOT_ID);
        self.on_network(|network, now| network.power_on(host, now));
    }
}
