//! A guest with its nebd, and the gateway process that serves it.
//!
//! The gateway is the product's cluster engine. The guest makes random requests in bursts, in some
//! plans also steady reads, and records them in its volume's history. As nebd does, it outlives the
//! gateway, resumes the session with the next one, and sends unanswered writes again. A restart of
//! nebd does the same within one gateway: the new nebd remembers the session.

use crate::cluster::{Cluster, Node, Role, block_on, direct};
use crate::history::{Kind, Moment, Operation};
use crate::kernel::scheduler::Event;
use crate::link::Link;
use crate::ownership::{self, Account};
use crate::plan::{chance, draw, one_of, up_to};
use crate::sectors::{self, REGION_SECTORS, SECTORS, Value, ZEROS};
use crate::volume::{Volume, now};
use crate::{coverage, kernel, trace};
use futures_util::StreamExt;
use futures_util::future::{join, join_all};
use prometheus_client::registry::Registry;
use spline_gateway::{Engine, EngineAnswer, OpenError, OpenMode, OpenOptions};
use spline_types::{BlockOp, BlockRequest, ByteSize, Epoch, Fault, OnUnavailable, RequestId};
use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::ops::Range;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;
use tokio::sync::watch;

/// Announced when a guest begins a burst of requests.
pub(crate) const BURST: Event = Event::Named("burst");
const OPEN_PAUSE: Duration = Duration::from_millis(300);
/// Longest pause between two steady reads. Many fit into one grant.
const READ_PAUSE_MAX: Duration = Duration::from_millis(20);
/// The size of a steady read. Small ones are quick to check, and few overlap a recent write.
const READ_SECTORS: usize = 8;
/// With sick disks, this share of the requests is for a page that must be written atomically.
const PAGE_SHARE: f64 = 0.3;

/// What the operator wants of a guest.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Order {
    Run,
    /// It makes no new requests, as at the end of a migration.
    Stop,
    /// It makes only its steady reads.
    Read,
    /// It reads all that it uses, and its export ends.
    Close,
    /// It discards all that it uses, and then closes.
    Trim,
    /// It writes each block at one position of the parts, or each of all, and then closes.
    Rewrite {
        position: Option<u64>,
    },
}

/// Why a guest no longer uses an engine.
#[derive(Clone, Copy, PartialEq, Eq)]
enum End {
    Closed,
    SessionLost,
    NebdDied,
}

#[derive(Clone, Debug)]
struct Request {
    /// Unique in the run, and what a write writes.
    number: Value,
    op: BlockOp,
    sectors: Range<usize>,
}

impl Request {
    fn new(op: BlockOp, sectors: Range<usize>) -> Self {
        static NEXT: AtomicU32 = AtomicU32::new(1);
        Self { number: NEXT.fetch_add(1, Ordering::Relaxed), op, sectors }
    }

    /// A random one. Many lie around the sector `near`, so that they overlap.
    fn draw(near: usize, whole_blocks: bool) -> Self {
        let zero = BlockOp::WriteZeroes { no_hole: chance(0.5), fast: false };
        let (read, write) = (BlockOp::Read, BlockOp::Write);
        let op =
            one_of(&[read, read, read, write, write, write, write, write, BlockOp::Discard, zero]);

        // Sectors, blocks, or parts of a chunk.
        let sizes = [(8, 1), (8, 1), (8, 6), (128, 2), (1, 12), (1, 200)];
        let (unit, most) = one_of(if whole_blocks { &sizes[..4] } else { &sizes });
        let first = if chance(0.5) { near } else { draw(0..SECTORS) } / unit * unit;
        let end = (first + unit * draw(1..=most)).min((first + 1).next_multiple_of(REGION_SECTORS));
        Self::new(op, first..end)
    }

    /// A read or a write of the aligned 16 KiB with the sector `near`, as of a database's page.
    fn on_page(near: usize) -> Self {
        let op = one_of(&[BlockOp::Read, BlockOp::Write]);
        Self::new(op, sectors::atomic_unit_of(near))
    }

    /// A steady read. Many have the sector `near`, so that they follow one another.
    fn draw_read(near: usize) -> Self {
        let first = if chance(0.5) { near } else { draw(0..SECTORS) } / READ_SECTORS * READ_SECTORS;
        Self::new(BlockOp::Read, first..first + READ_SECTORS)
    }

    /// What a guest changes before it closes its volume.
    fn last_changes(order: Order) -> Vec<Self> {
        let write = |block| Self::new(BlockOp::Write, sectors::block_of(block));
        match order {
            Order::Trim => sectors::regions().map(|it| Self::new(BlockOp::Discard, it)).collect(),
            Order::Rewrite { position: Some(at) } => sectors::blocks_at(at).map(write).collect(),
            Order::Rewrite { position: None } => sectors::blocks().map(write).collect(),
            _ => Vec::new(),
        }
    }
}

/// Executes one request. Returns the values of a read.
async fn execute(
    link: &Link<'_>,
    request: &Request,
    ends_in_crc: bool,
) -> Result<Vec<Value>, Fault> {
    let Request { number, op, sectors } = request.clone();
    let written = if op == BlockOp::Write { sectors.clone() } else { 0..0 };
    let payload = sectors::encode(written, number, ends_in_crc).into();
    let (id, range) = (RequestId::new(number.into()), sectors::range_of(&sectors));

    let answer = link.execute(BlockRequest { id, op, range, fua: false }, payload).await?;
    let EngineAnswer::Data(parts) = answer else { return Ok(Vec::new()) };
    Ok(sectors::decode(sectors, &parts.concat(), ends_in_crc).unwrap_or_else(|sector| {
        trace::violation(
            "history",
            format!("sector {sector} has data that nobody wrote there: {request:?}"),
        )
    }))
}

/// Reads all sectors that guests use.
pub(crate) async fn read_all(engine: &dyn Engine, ends_in_crc: bool) -> Result<Vec<Value>, Fault> {
    let (link, mut content) = (Link::new(engine, 0.0), Vec::new());
    for sectors in sectors::regions() {
        content.extend(execute(&link, &Request::new(BlockOp::Read, sectors), ends_in_crc).await?);
    }
    Ok(content)
}

/// Writes one block, outside of any history.
pub(crate) async fn write_block(engine: &dyn Engine) -> Result<(), Fault> {
    execute(&Link::new(engine, 0.0), &Request::new(BlockOp::Write, 0..READ_SECTORS), false)
        .await
        .map(drop)
}

/// Makes the cluster engine of a gateway on the calling host.
pub(crate) fn gateway(
    cluster: &Cluster,
    id: &str,
    registry: &mut Registry,
) -> spline_gateway::Cluster {
    let (mds, link_socket) = (cluster.mds_addresses(), format!("/simulated/{id}.sock").into());
    let cache = ByteSize(cluster.plan.cache_bytes);
    spline_gateway::Cluster::new(
        &spline_gateway::Config { mds, link_socket, cache, ..Default::default() },
        id,
        registry,
    )
}

pub(crate) struct Guest {
    /// Also the id of its gateway.
    pub(crate) name: String,
    pub(crate) node: Rc<Node>,
    cluster: Rc<Cluster>,
    volume: Rc<Volume>,
    pub(crate) order: watch::Sender<Order>,
    /// How the next gateway opens the volume.
    options: RefCell<OpenOptions>,
    /// By their numbers.
    unanswered: RefCell<BTreeMap<Value, Unanswered>>,
    /// It changes when nebd dies.
    nebd: RefCell<watch::Receiver<bool>>,
    /// It has followed [`Order::Stop`] or [`Order::Read`].
    pub(crate) is_stopped: Cell<bool>,
    /// Its volume was opened at least once.
    pub(crate) has_opened: Cell<bool>,
    /// Another guest has been given its volume.
    pub(crate) is_replaced: Cell<bool>,
    pub(crate) has_ended: Cell<bool>,
}

struct Unanswered {
    request: Request,
    /// When the guest has made it.
    since: Duration,
    /// The session that has it now, and since when.
    attempt: Option<(u64, Moment)>,
}

impl Guest {
    /// With `OpenMode::Wait`, it is the destination of a migration.
    pub(crate) fn start(
        cluster: &Rc<Cluster>,
        node: &Rc<Node>,
        volume: &Rc<Volume>,
        name: String,
        options: OpenOptions,
    ) -> Rc<Self> {
        let (mode, force) = (options.mode, options.force);
        trace::event(format_args!(
            "{name} gets {} on {}: {mode:?} force={force}",
            volume.name, node.name
        ));
        let guest = Rc::new(Self {
            name,
            node: Rc::clone(node),
            cluster: Rc::clone(cluster),
            volume: Rc::clone(volume),
            order: watch::Sender::new(Order::Run),
            options: RefCell::new(options),
            unanswered: RefCell::default(),
            nebd: RefCell::new(node.are_nebds_down.subscribe()),
            is_stopped: Cell::new(false),
            has_opened: Cell::new(false),
            is_replaced: Cell::new(false),
            has_ended: Cell::new(false),
        });

        let own = Rc::clone(&guest);
        direct(move || own.supervise());
        guest
    }

    pub(crate) fn is_owed_answers(&self) -> bool {
        !self.is_replaced.get() && !self.has_ended.get()
    }

    /// The oldest request that waits for its answer, and its start.
    pub(crate) fn oldest_request(&self) -> Option<(String, Duration)> {
        let unanswered = self.unanswered.borrow();
        unanswered.values().next().map(|it| (format!("{:?}", it.request), it.since))
    }

    fn supervise(self: Rc<Self>) {
        let power_cuts = self.node.power_cuts.get();
        while !self.has_ended.get() {
            let own = Rc::clone(&self);
            self.node.run(move || {
                // The guest does not outlive its host.
                if own.node.power_cuts.get() == power_cuts {
                    block_on(own.serve());
                }
                own.has_ended.set(true);
            });

            self.give_up_attempts();
            Node::pause_before_restart();
        }
    }

    fn give_up_attempts(&self) {
        let mut unanswered = self.unanswered.take();
        unanswered.retain(|_, it| it.request.op != BlockOp::Read);
        for Unanswered { request, attempt, .. } in unanswered.values_mut() {
            attempt.take().inspect(|attempt| self.record(request, *attempt, None));
        }
        self.unanswered.replace(unanswered);
    }

    fn has_nebd_died(&self) -> bool {
        self.nebd.borrow().has_changed().expect("the node outlives its guests")
    }

    /// Whether requests are still made to this engine.
    fn is_linked(&self, link: &Link<'_>) -> bool {
        !link.engine.status().borrow().lost && !self.has_nebd_died()
    }

    /// The life of one gateway process.
    async fn serve(&self) {
        let mut registry = Registry::default();
        let gateway = gateway(&self.cluster, &self.name, &mut registry);
        self.node.keep(registry);

        loop {
            while *self.nebd.borrow_mut().borrow_and_update() {
                tokio::time::sleep(OPEN_PAUSE).await;
            }
            let Some(engine) = self.open(&gateway).await else { return };

            let link = Link::new(&*engine, self.cluster.plan.fast_paths.gateway_share());
            let end = tokio::select! {
                biased;
                end = self.use_volume(&link) => end,
                never = link.collect() => match never {},
            };
            match end {
                End::Closed => return engine.close().await,
                End::SessionLost => return self.lose("its session is lost"),
                End::NebdDied => {
                    self.give_up_attempts();
                    engine.close().await;
                }
            }
        }
    }

    async fn use_volume(&self, link: &Link<'_>) -> End {
        let again: Vec<_> =
            self.unanswered.borrow().values().map(|it| it.request.clone()).collect();
        coverage::add("request.sent_again", again.len() as u64);
        self.submit(link, again).await;

        let readers = (0..self.cluster.plan.readers).map(|_| self.keep_reading(link));
        join(self.follow_orders(link), join_all(readers)).await.0
    }

    async fn follow_orders(&self, link: &Link<'_>) -> End {
        let mut orders = self.order.subscribe();
        while self.is_linked(link) {
            let order = *orders.borrow_and_update();
            match order {
                Order::Run => {
                    kernel::with(|kernel| kernel.scheduler.announce(BURST, usize::MAX));
                    let (near, plan) = (draw(0..SECTORS), &self.cluster.plan);
                    self.volume.near.set(near);
                    let burst = (0..draw(1..=plan.burst_max)).map(|_| {
                        if plan.sick_disks.is_some() && chance(PAGE_SHARE) {
                            Request::on_page(near)
                        } else {
                            Request::draw(near, plan.whole_blocks)
                        }
                    });
                    self.submit(link, burst.collect()).await;
                }
                Order::Stop | Order::Read => self.is_stopped.set(true),
                Order::Close | Order::Trim | Order::Rewrite { .. } => {
                    self.submit(link, Request::last_changes(order)).await;
                    let ranges = self.volume.ranges().into_iter();
                    let reads = ranges.map(|sectors| Request::new(BlockOp::Read, sectors));
                    self.submit(link, reads.collect()).await;
                    return if self.has_nebd_died() { End::NebdDied } else { End::Closed };
                }
            }
            let _ =
                tokio::time::timeout(up_to(self.cluster.plan.burst_pause_max), orders.changed())
                    .await;
        }
        if link.engine.status().borrow().lost { End::SessionLost } else { End::NebdDied }
    }

    /// Makes one read after the other while there are faults, also while a burst waits.
    async fn keep_reading(&self, link: &Link<'_>) {
        while self.cluster.calm_since.get().is_none() && self.is_linked(link) {
            let order = *self.order.borrow();
            match order {
                Order::Run | Order::Read => {
                    self.submit(link, vec![Request::draw_read(self.volume.near.get())]).await;
                }
                Order::Stop => {}
                Order::Close | Order::Trim | Order::Rewrite { .. } => return,
            }
            tokio::time::sleep(up_to(READ_PAUSE_MAX)).await;
        }
    }

    fn lose(&self, why: &str) {
        trace::event(format_args!("{} ends: {why}", self.name));
        if !self.is_replaced.get() {
            trace::violation(
                "availability",
                format!("{} has lost its volume to nobody: {why}", self.name),
            );
        }
    }

    /// Opens the volume as nebd has it opened. `None` if it never will.
    async fn open(&self, gateway: &spline_gateway::Cluster) -> Option<Arc<dyn Engine>> {
        loop {
            let options = self.options.borrow().clone();
            let OpenOptions { mode, resumes, force, .. } = options;
            let engine = match gateway.open(&self.volume.name, options).await {
                Ok(engine) => engine,
                Err(OpenError::Held(why)) if resumes.is_some() => {
                    self.lose(&why);
                    return None;
                }
                Err(error) => {
                    trace::event(format_args!("{} can not open yet: {error}", self.name));
                    tokio::time::sleep(OPEN_PAUSE).await;
                    continue;
                }
            };

            let traits = engine.traits();
            if self.has_opened.get() && self.cluster.plan.sick_disks.is_some() {
                self.check_resumption(resumes, traits.epoch);
            }
            self.options.replace(OpenOptions {
                resumes: Some(traits.epoch),
                known: Some(traits.identity),
                mode: if mode == OpenMode::Wait { OpenMode::Take } else { OpenMode::Alone },
                ..OpenOptions::default()
            });
            if mode != OpenMode::Wait {
                trace::event(format_args!("{} has session {}", self.name, traits.epoch));
                // A forced session is served even if it could not fence the older ones.
                if !self.has_opened.replace(true) && !force {
                    self.volume.sole_session.set(Some((traits.epoch.get(), now())));
                }
                engine.serve();
                return Some(engine);
            }
        }
    }

    /// Its unanswered writes would replace those of a guest that has had the volume meanwhile.
    fn check_resumption(&self, resumed: Option<Epoch>, epoch: Epoch) {
        let Some((other, _)) = self.volume.sole_session.get() else { return };
        if resumed.is_none_or(|resumed| resumed.get() < other) && other < epoch.get() {
            let name = &self.name;
            trace::violation("no_late_duplicate", format!("{name} goes on after session {other}"));
        }
    }

    /// Executes requests in their order, some at once.
    async fn submit(&self, link: &Link<'_>, requests: Vec<Request>) {
        let run = |request: Request| async move {
            if self.has_nebd_died() {
                return;
            }
            let attempt = (link.engine.traits().epoch.get(), now());
            let earlier = self.unanswered.borrow().get(&request.number).map(|it| it.since);
            let since = earlier.unwrap_or(attempt.1.0);
            let waiting = Unanswered { request: request.clone(), since, attempt: Some(attempt) };
            self.unanswered.borrow_mut().insert(request.number, waiting);
            trace::request(format_args!("{} begins {request:?}", self.name));

            let answer = execute(link, &request, self.cluster.plan.defeats_checksums).await;
            trace::request(format_args!(
                "{} ends {}: {:?}",
                self.name,
                request.number,
                answer.as_ref().map(drop)
            ));
            if self.has_nebd_died() {
                return;
            }
            let answered = self.unanswered.borrow_mut().remove(&request.number);
            answered.iter().for_each(|it| {
                crate::rdma::check_wait(&self.cluster.plan, kernel::now() - it.since)
            });
            let answer = answer.inspect_err(|fault| self.judge(&request, attempt.1, *fault));
            self.record(&request, attempt, answer.ok());
        };
        futures_util::stream::iter(requests)
            .for_each_concurrent(self.cluster.plan.depth, run)
            .await;
    }

    /// A fault must be latency, not an error, unless there is a reason.
    fn judge(&self, request: &Request, start: Moment, fault: Fault) {
        let was_full =
            self.cluster.with_role(Role::Chunkserver).any(|node| node.has_been_full.get());
        let gives_up = self.cluster.plan.on_unavailable != OnUnavailable::Wait;
        match fault {
            Fault::Unavailable(_) if gives_up => coverage::add("request.unavailable", 1),
            Fault::Fenced if self.is_replaced.get() => coverage::add("request.fenced", 1),
            Fault::NoSpace
                if self.cluster.plan.small_disks.is_some() && request.op != BlockOp::Read =>
            {
                let what = format!("{request:?} of {} on {}", self.name, self.volume.name);
                ownership::judge_refusal(&self.cluster, Account::DefaultPool, what)
            }
            // `loss_is_listed`. A guest that is being replaced does not know the list yet.
            Fault::Corrupt
                if self.cluster.has_lost_stripes.get()
                    && (self.is_replaced.get() || self.volume.has_lost(&request.sectors)) =>
            {
                coverage::add("request.lost_stripe", 1)
            }
            Fault::Corrupt if self.volume.was_destroyed(&request.sectors, start) => {
                self.volume.has_failed_read.update(|has| has || request.op == BlockOp::Read);
                coverage::add("request.lost_block", 1)
            }
            Fault::NoSpace if was_full && request.op != BlockOp::Read => {
                coverage::add("request.no_space", 1)
            }
            _ => trace::violation(
                self.cluster.broken_by(fault),
                format!("{} got {fault:?} for {request:?}", self.name),
            ),
        }
    }

    /// Adds a request to the history. Without an `answer`, it was given up.
    fn record(&self, request: &Request, (epoch, start): (u64, Moment), answer: Option<Vec<Value>>) {
        let value = if request.op == BlockOp::Write { request.number } else { ZEROS };
        let written = || vec![value; request.sectors.len()];
        let (kind, values) = match (request.op, answer) {
            (BlockOp::Read, None) => return,
            (BlockOp::Read, Some(values)) => (Kind::Read, values),
            (_, None) => (Kind::GivenUp, written()),
            (_, Some(_)) => (Kind::Write, written()),
        };

        coverage::add(&format!("request.{}", request.op.name()), 1);
        if kind == Kind::Write && sectors::splits_unit(&request.sectors) {
            coverage::add("request.part_of_unit", 1);
        }
        let first = request.sectors.start;
        self.volume.record(Operation {
            kind,
            first,
            values,
            epoch: Some(epoch),
            time: start..now(),
        });
    }
}
