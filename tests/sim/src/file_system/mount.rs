//! One mount, until it is unmounted or its host loses its power. Starts the real client again
//! whenever that ends, as the holder does.

use super::fuse::Fuse;
use super::registration::Registration;
use super::suspension::{Suspendable, Suspension};
use crate::cluster::{Cluster, Node, block_on, direct};
use crate::plan::{chance, up_to};
use crate::{coverage, kernel, trace};
use spline_client::ClientConfig;
use spline_fileclient::{
    Caller, End, Event, Invalidation, Kernel, Locator, Memory, Reply, Settings, Target,
};
use spline_files::{Errno, Ino, Subject, User};
use std::cell::{Cell, RefCell};
use std::io;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::task::{Context, Poll};
use std::time::Duration;

/// The least that a client accepts.
const MEMORY_BYTES: usize = 4 << 20;
const RESTART_PAUSE_MAX: Duration = Duration::from_millis(50);
/// The client's line in the log when it learns of its eviction.
const EVICTED: &str = "this mount was evicted";

pub(crate) struct Mount {
    /// No other mount has it.
    pub(crate) host: String,
    pub(crate) node: Rc<Node>,
    pub(crate) has_ended: Cell<bool>,
    /// The operator has tried to evict it.
    pub(crate) is_unwanted: Cell<bool>,
    pub(super) fuse: RefCell<Fuse>,
    pub(super) registration: RefCell<Rc<Registration>>,
    /// How many programs use it now.
    pub(super) programs: Cell<usize>,
    pub(super) suspension: Rc<Cell<Suspension>>,
    cluster: Rc<Cluster>,
}

impl Mount {
    pub(crate) fn start(
        cluster: &Rc<Cluster>,
        node: &Rc<Node>,
        host: String,
        target: Target,
    ) -> Rc<Self> {
        let mount = Rc::new(Self {
            node: Rc::clone(node),
            has_ended: Cell::new(false),
            is_unwanted: Cell::new(false),
            fuse: RefCell::new(Fuse::new(node.host)),
            registration: RefCell::new(Registration::new(&host)),
            programs: Cell::new(0),
            suspension: Rc::default(),
            cluster: Rc::clone(cluster),
            host,
        });
        let supervised = Rc::clone(&mount);
        direct(move || supervised.supervise(&target));
        mount
    }

    /// Fails with what it still does.
    pub(crate) fn ensure_idle(&self) -> Result<(), String> {
        match self.fuse.borrow().oldest_call() {
            Some(call) => Err(format!("{} waits for {call:.200}", self.host)),
            None if self.programs.get() > 0 => Err(format!("programs run on {}", self.host)),
            None => Ok(()),
        }
    }

    /// Whether its host has lost its power.
    pub(crate) fn has_died(&self) -> bool {
        self.registration.borrow().is_lost.get()
    }

    pub(crate) fn unmount(&self) {
        self.fuse.borrow_mut().end_client(Event::Unmounted);
    }

    fn supervise(self: Rc<Self>, target: &Target) {
        let words = std::iter::repeat_with(AtomicU64::default);
        let memory: Memory = Arc::new(Vec::from_iter(words.take(MEMORY_BYTES / size_of::<u64>())));
        let power_cuts = self.node.power_cuts.get();

        while !self.has_ended.get() {
            let (mount, memory, target) = (Rc::clone(&self), Arc::clone(&memory), target.clone());
            self.node.run(move || {
                if mount.node.power_cuts.get() == power_cuts {
                    block_on(mount.run_client(memory, target));
                }
            });
            self.fuse.borrow_mut().forget_client();

            if self.node.power_cuts.get() != power_cuts {
                coverage::add("mount.died", 1);
                self.registration.borrow().is_lost.set(true);
                self.fuse.replace(Fuse::new(self.node.host));
                self.has_ended.set(true);
            }
            kernel::sleep(up_to(RESTART_PAUSE_MAX));
        }
    }

    async fn run_client(self: Rc<Self>, memory: Memory, target: Target) {
        let listener = Rc::clone(&self);
        trace::listen(move |line| {
            if line.contains(EVICTED) {
                listener.note_eviction();
            }
        });

        let mds = self.cluster.mds_addresses();
        let config = ClientConfig { mds: mds.clone(), ..ClientConfig::default() };
        let chunkservers = spline_mount::direct_path::open(config, &target).map(|real| {
            Box::new(Suspendable { real, suspension: Rc::clone(&self.suspension) }) as _
        });

        let (device, locator) = (Device(Rc::clone(&self)), Locator::new(mds, target));
        let (host, path) = (self.host.clone(), "/mnt".into());
        let settings = Settings { host, path, user: User::default(), is_read_only: false };
        let stop = async {
            self.node.stop.notified().await;
            self.fuse.borrow_mut().end_client(Event::Stop);
            std::future::pending().await
        };
        let ended = tokio::select! {
            ended = spline_fileclient::run(device, memory, locator, chunkservers, settings) => ended,
            never = stop => never,
        };

        match ended {
            Ok(End::Unmounted) => self.has_ended.set(true),
            Ok(End::Stopped) => coverage::add("mount.upgraded", 1),
            Err(error) => trace::violation("crash", format!("{} has ended: {error}", self.host)),
        }
    }

    fn note_eviction(&self) {
        if self.cluster.plan.spares_mounts && !self.is_unwanted.get() {
            trace::violation("availability", format!("{} was evicted without cause", self.host));
        }
        coverage::add("mount.evicted", 1);
        self.registration.replace(Registration::new(&self.host)).is_lost.set(true);
        self.registration.borrow().may_fail_sync.set(true);
    }
}

/// What `/dev/fuse` is to a client.
struct Device(Rc<Mount>);

impl Device {
    /// Other kills hit a client only while it waits, and so never between two steps on its slots.
    fn kill_at_random(&self) {
        let Cluster { plan, calm_since, .. } = &*self.0.cluster;
        if calm_since.get().is_none() && chance(plan.kills_within_calls) {
            trace::event("FAULT the client is killed within a call");
            coverage::add("fault.kill_within_call", 1);
            self.0.node.kill();
            kernel::wait(kernel::scheduler::Event::Never, None);
        }
    }

    fn with_fuse(&self, work: impl FnOnce(&mut Fuse)) {
        self.kill_at_random();
        work(&mut self.0.fuse.borrow_mut());
        self.kill_at_random();
    }
}

impl Kernel for Device {
    fn poll(&mut self, cx: &mut Context<'_>, has_room: bool) -> Poll<io::Result<Event>> {
        self.0.fuse.borrow_mut().poll(cx.waker(), has_room).map(Ok)
    }

    fn unacknowledged(&self) -> Option<u64> {
        self.0.fuse.borrow().unacknowledged()
    }

    fn acknowledge(&mut self) {
        self.with_fuse(Fuse::acknowledge);
    }

    fn reply(&mut self, caller: Caller, reply: Result<Reply, Errno>) {
        trace::request(format_args!("{} reply {} {reply:?}", self.0.host, caller.id));
        self.with_fuse(|fuse| fuse.reply(caller.id, reply));
    }

    fn invalidate_attributes(&mut self, ino: Ino) {
        trace::request(format_args!("{} invalidates {ino:?}", self.0.host));
        self.with_fuse(|fuse| fuse.forget(&Subject::Inode(ino)));
    }

    fn invalidate(&mut self, invalidation: Invalidation) {
        trace::request(format_args!("{} invalidates {invalidation:?}", self.0.host));
        self.with_fuse(|fuse| fuse.invalidate(invalidation));
    }
}
