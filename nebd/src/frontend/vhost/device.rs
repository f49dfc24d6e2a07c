//! The device as one front-end sees it: a state machine that turns vhost-user requests into replies
//! and orders for workers.
//!
//! Called by `control`, which makes a new one for each connection. Must not know: sockets, threads,
//! which worker serves which queue. `guest_cannot_crash_us`: messages in the wrong order, or with
//! impossible values, are refused and change nothing. `no_late_duplicate`: queues are held and not
//! started while workers still have requests of an abandoned connection.

mod queue_settings;
mod refusal;

pub use refusal::Refusal;

use super::config_space::{self, ConfigSpace};
use super::mailbox::{Doorbell, Order};
use super::message::{Body, Header, InflightLayout, QueueAddresses, QueueNumber, Reply, Request};
use crate::backend::export_info::Export;
use queue_settings::{Phase, QueueState};
use spline_types::BlockSize;
use spline_virtqueue::inflight_record::{InflightRegion, QueueRecord};
use spline_virtqueue::memory::{DirtyLog, GuestMemory, REGIONS_MAX};
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::sync::Arc;

/// The size of the device.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Shape {
    /// Queues.
    pub queues: u16,
    /// Most descriptors of each queue.
    pub queue_size_max: u16,
}

/// The result of a message. The reply is sent once the workers have executed the orders.
#[derive(Debug, Default)]
pub struct Effects {
    /// The reply, if the front-end waits for one.
    pub reply: Option<Reply>,
    /// Orders for the workers, in this order.
    pub orders: Vec<Order>,
    /// Why the message was refused, if the connection stays.
    pub refused: Option<Refusal>,
}

/// The device.
#[derive(Debug)]
pub struct Device {
    shape: Shape,
    /// The offered features. They do not change while a front-end is connected.
    offered: u64,
    space: ConfigSpace,
    /// The front-end has the current config space.
    space_known: bool,
    features: u64,
    /// The guest must be told the block size, and the log does not say yet that it is not.
    may_warn_of_block_size: bool,
    /// The protocol features; `None` until the front-end names or uses any.
    protocol: Option<u64>,
    memory: Arc<GuestMemory>,
    log: Option<Arc<DirtyLog>>,
    inflight: Option<Arc<InflightRegion>>,
    /// The front-end's socket for messages from the device.
    channel: Option<OwnedFd>,
    queues: Vec<QueueState>,
    /// Workers still have requests of an abandoned connection.
    held: bool,
}

impl Device {
    /// For a new front-end. If `held` is set, queues are not started before
    /// [`release`](Self::release).
    pub fn new(export: &Export, shape: Shape, held: bool) -> Self {
        Self {
            shape,
            offered: config_space::features(export),
            space: config_space::config_space(export, shape.queues),
            space_known: false,
            features: 0,
            may_warn_of_block_size: export.geometry.block_size != BlockSize::B512,
            protocol: None,
            memory: Arc::default(),
            log: None,
            inflight: None,
            channel: None,
            queues: (0..shape.queues).map(|_| QueueState::default()).collect(),
            held,
        }
    }

    /// Executes a request, or refuses it with a reply.
    ///
    /// # Errors
    /// The request is refused, and the front-end asked for no reply: the connection must be closed.
    pub fn message(&mut self, header: &Header, request: Request) -> Result<Effects, Refusal> {
        // Protocol features do not apply to the message that sets them.
        let before =
            matches!(request, Request::SetProtocolFeatures(_)).then(|| self.refuse(header));
        let result = self.execute(header.request, request);
        let told = before.unwrap_or_else(|| self.refuse(header));
        match result {
            Ok(effects) if told.is_none() || effects.reply.is_some() => Ok(effects),
            Ok(effects) => {
                Ok(Effects { reply: Some(Reply::acknowledge(header.request, true)), ..effects })
            }
            Err(refusal) => match told {
                Some(reply) => {
                    Ok(Effects { reply: Some(reply), orders: Vec::new(), refused: Some(refusal) })
                }
                // cloud-hypervisor passes on a write of the guest, which must not end its disk.
                None if matches!(refusal, Refusal::Config) => {
                    Ok(Effects { refused: Some(refusal), ..Effects::default() })
                }
                None => Err(refusal),
            },
        }
    }

    /// The reply that refuses a message, if the front-end waits for one
    /// (VHOST_USER_PROTOCOL_F_REPLY_ACK).
    pub fn refuse(&self, header: &Header) -> Option<Reply> {
        let waits = header.need_reply
            && self.has(config_space::PROTOCOL_REPLY_ACK)
            && !Request::has_reply(header.request);
        waits.then(|| Reply::acknowledge(header.request, false))
    }

    fn execute(&mut self, asked: u32, request: Request) -> Result<Effects, Refusal> {
        match request {
            Request::GetFeatures => Ok(number(asked, self.offered)),
            Request::SetFeatures(features) => self.set_features(features),
            Request::GetProtocolFeatures => Ok(number(asked, config_space::PROTOCOL_FEATURES)),
            Request::SetProtocolFeatures(features) => self.set_protocol_features(features),
            Request::SetOwner => Ok(self.begin()),
            Request::ResetOwner => Ok(self.reset()),
            Request::ResetDevice => {
                self.needs(config_space::PROTOCOL_RESET_DEVICE)?;
                Ok(self.reset())
            }
            Request::GetQueueNum => Ok(number(asked, self.shape.queues.into())),
            Request::SetMemTable(table) => self.remap(GuestMemory::map(table)?),
            Request::GetMaxMemSlots => {
                self.needs(config_space::PROTOCOL_CONFIGURE_MEM_SLOTS)?;
                Ok(number(asked, REGIONS_MAX as u64))
            }
            Request::AddMemReg(layout, fd) => {
                self.needs(config_space::PROTOCOL_CONFIGURE_MEM_SLOTS)?;
                self.remap(self.memory.with_region(layout, fd)?)
            }
            Request::RemMemReg(layout) => {
                self.needs(config_space::PROTOCOL_CONFIGURE_MEM_SLOTS)?;
                self.remap(self.memory.without_region(layout)?)
            }
            Request::SetLogBase { bytes, offset, fd } => self.set_log(bytes, offset, &fd),
            // The descriptor is for notifications about changes of the log. None are sent;
            // front-ends look at the log itself.
            Request::SetLogFd(_) => Ok(Effects::default()),
            Request::SetVringNum(size) => self.set_size(size),
            Request::SetVringAddr { queue, addresses } => self.set_addresses(queue, addresses),
            Request::SetVringBase(base) => self.set_base(base),
            Request::GetVringBase { queue } => self.stop(queue),
            Request::SetVringKick { queue, fd } => self.kick(queue, fd),
            Request::SetVringCall { queue, fd } => self.set_doorbell(queue, Doorbell::Call, fd),
            Request::SetVringErr { queue, fd } => self.set_doorbell(queue, Doorbell::Error, fd),
            Request::SetVringEnable { queue, enabled } => self.enable(queue, enabled),
            Request::SetBackendReqFd(fd) => {
                self.needs(config_space::PROTOCOL_BACKEND_REQ)?;
                self.channel = Some(fd);
                Ok(Effects::default())
            }
            Request::GetConfig { offset, bytes, flags } => self.config(offset, bytes, flags),
            Request::SetConfig => Err(Refusal::Config),
            Request::GetInflightFd(layout) => self.create_inflight(layout),
            Request::SetInflightFd(layout, fd) => self.adopt_inflight(layout, fd.as_fd()),
        }
    }

    fn has(&self, protocol: u64) -> bool {
        self.protocol.is_some_and(|agreed| agreed & protocol == protocol)
    }

    /// A front-end that uses a protocol feature without having set any has negotiated with an
    /// earlier nebd, and gets all. QEMU 7.2 reconnects without a handshake if its disk is not
    /// started yet.
    fn needs(&mut self, protocol: u64) -> Result<(), Refusal> {
        self.protocol.get_or_insert(config_space::PROTOCOL_FEATURES);
        if self.has(protocol) { Ok(()) } else { Err(Refusal::NotNegotiated(protocol)) }
    }

    /// SET_OWNER on a connection in use: the front-end begins again, as QEMU does for another
    /// device, and will send everything anew.
    fn begin(&mut self) -> Effects {
        if !self.is_serving() {
            self.memory = Arc::default();
            self.log = None;
            self.inflight = None;
        }
        Effects::default()
    }

    fn is_serving(&self) -> bool {
        self.queues.iter().any(|queue| queue.phase != Phase::Stopped)
    }

    fn set_features(&mut self, features: u64) -> Result<Effects, Refusal> {
        // QEMU itself offers ANY_LAYOUT to old drivers. FLUSH is harmless; a driver may have
        // accepted it when another gateway served the volume.
        let unknown = features & !(self.offered | config_space::ANY_LAYOUT | config_space::FLUSH);
        if unknown != 0 {
            return Err(Refusal::Features(unknown));
        }
        let changed = features ^ self.features;
        if changed & !config_space::LOG_ALL != 0 && self.is_serving() {
            return Err(Refusal::Serving("features"));
        }
        if features & config_space::BLK_SIZE == 0
            && std::mem::take(&mut self.may_warn_of_block_size)
        {
            tracing::warn!(
                "the front-end ignores the block size, as Firecracker does: its guest assumes 512 \
                 bytes, and misses partitions that were made for 4096; use a volume with \
                 --block-size 512"
            );
        }

        let before = std::mem::replace(&mut self.features, features);
        if changed & config_space::LOG_ALL == 0 {
            return Ok(Effects::default());
        }
        let effects = self.remap(GuestMemory::clone(&self.memory));
        if effects.is_err() {
            self.features = before;
        }
        effects
    }

    fn set_protocol_features(&mut self, features: u64) -> Result<Effects, Refusal> {
        match features & !config_space::PROTOCOL_FEATURES {
            0 => {
                self.protocol = Some(features);
                Ok(Effects::default())
            }
            unknown => Err(Refusal::ProtocolFeatures(unknown)),
        }
    }

    /// Replaces the guest's memory, with the dirty log if everything must be logged. Running queues
    /// continue with their rings in the new memory.
    fn remap(&mut self, memory: GuestMemory) -> Result<Effects, Refusal> {
        let log = self.log.clone().filter(|_| self.features & config_space::LOG_ALL != 0);
        if let Some(log) = &log
            && !log.covers(memory.guest_end())
        {
            return Err(Refusal::LogSize(memory.guest_end()));
        }

        let memory = Arc::new(memory.with_log(log));
        let mut moved = Vec::new();
        for (number, queue) in (0..).zip(&mut self.queues) {
            if queue.phase == Phase::Stopped {
                continue;
            }
            if let Ok(found) = queue.find(&memory) {
                queue.rings = Some(found);
            }
            if let Some(rings) = queue.rings.clone().filter(|_| queue.phase != Phase::Held) {
                moved.push((number, rings));
            }
        }

        self.memory = Arc::clone(&memory);
        let orders = if moved.is_empty() {
            Vec::new()
        } else {
            vec![Order::Memory { memory, rings: moved }]
        };
        Ok(Effects { orders, ..Effects::default() })
    }

    fn set_log(&mut self, bytes: u64, offset: u64, fd: &OwnedFd) -> Result<Effects, Refusal> {
        self.needs(config_space::PROTOCOL_LOG_SHMFD)?;
        let log = DirtyLog::map(fd.as_fd(), offset, bytes).map_err(Refusal::Log)?;
        if !log.covers(self.memory.guest_end()) {
            return Err(Refusal::LogSize(self.memory.guest_end()));
        }
        self.log = Some(Arc::new(log));
        let effects = self.remap(GuestMemory::clone(&self.memory))?;
        Ok(Effects { reply: Some(Reply::log(bytes, offset)), ..effects })
    }

    fn queue(&mut self, queue: u32) -> Result<(u16, &mut QueueState), Refusal> {
        let queues = self.shape.queues;
        let missing = Refusal::Queue { queue, queues };
        let Ok(number) = u16::try_from(queue) else { return Err(missing) };
        self.queues.get_mut(usize::from(number)).map(|state| (number, state)).ok_or(missing)
    }

    /// A queue that may be changed because it is not running.
    fn stopped(&mut self, queue: u32, what: &'static str) -> Result<&mut QueueState, Refusal> {
        match self.queue(queue)? {
            (_, state) if state.phase == Phase::Stopped => Ok(state),
            _ => Err(Refusal::Serving(what)),
        }
    }

    fn set_size(&mut self, QueueNumber { queue, number }: QueueNumber) -> Result<Effects, Refusal> {
        let limit = self.shape.queue_size_max;
        let state = self.stopped(queue, "size")?;
        match u16::try_from(number) {
            Ok(size) if size.is_power_of_two() && size <= limit => state.size = Some(size),
            _ => return Err(Refusal::Size { size: number, limit }),
        }
        Ok(Effects::default())
    }

    fn set_base(&mut self, QueueNumber { queue, number }: QueueNumber) -> Result<Effects, Refusal> {
        let state = self.stopped(queue, "base")?;
        state.next_available = u16::try_from(number).map_err(|_| Refusal::Base(number))?;
        Ok(Effects::default())
    }

    fn set_addresses(&mut self, queue: u32, addresses: QueueAddresses) -> Result<Effects, Refusal> {
        let memory = Arc::clone(&self.memory);
        let (number, state) = self.queue(queue)?;
        if state.size.is_none() {
            return Err(Refusal::Early("size"));
        }
        let before = state.addresses.replace(addresses);
        if state.phase == Phase::Stopped {
            return Ok(Effects::default());
        }
        // For a running queue, this switches the logging of its used ring.
        match state.find(&memory) {
            Ok(rings) => {
                state.rings = Some(rings.clone());
                let order = Order::Memory { memory, rings: vec![(number, rings)] };
                let orders = if state.phase == Phase::Held { Vec::new() } else { vec![order] };
                Ok(Effects { orders, ..Effects::default() })
            }
            Err(refusal) => {
                state.addresses = before;
                Err(refusal)
            }
        }
    }

    fn set_doorbell(
        &mut self,
        queue: u32,
        doorbell: Doorbell,
        fd: Option<OwnedFd>,
    ) -> Result<Effects, Refusal> {
        let (queue, state) = self.queue(queue)?;
        let ours = state.doorbell(doorbell);
        *ours = fd;
        if state.phase != Phase::Running {
            return Ok(Effects::default());
        }
        let ours = state.doorbell(doorbell);
        // The device does not keep the kick, because a queue that was stopped needs a new one to
        // start.
        let fd =
            if doorbell == Doorbell::Kick { ours.take() } else { queue_settings::duplicate(ours) };
        Ok(Effects { orders: vec![Order::Doorbell { queue, doorbell, fd }], ..Effects::default() })
    }

    /// Sets the kick descriptor, which also starts the queue.
    fn kick(&mut self, queue: u32, fd: Option<OwnedFd>) -> Result<Effects, Refusal> {
        let memory = Arc::clone(&self.memory);
        let (number, state) = self.queue(queue)?;
        if state.phase != Phase::Stopped {
            return self.set_doorbell(queue, Doorbell::Kick, fd);
        }
        let rings = state.find(&memory)?;
        self.record(number)?;
        let state = &mut self.queues[usize::from(number)];
        state.kick = fd;
        state.rings = Some(rings);
        state.phase = Phase::Held;
        let orders = if self.held { Vec::new() } else { self.start_held()? };
        Ok(Effects { orders, ..Effects::default() })
    }

    /// The record of a queue's unanswered heads, if the front-end has provided memory for it.
    fn record(&self, queue: u16) -> Result<Option<QueueRecord>, Refusal> {
        let size = self.queues[usize::from(queue)].size.unwrap_or_default();
        let Some(region) = &self.inflight else { return Ok(None) };
        region.queue(queue, size).map(Some).ok_or(Refusal::InflightShape { queue, size })
    }

    fn start_held(&mut self) -> Result<Vec<Order>, Refusal> {
        let mut orders = Vec::new();
        for number in 0..self.shape.queues {
            let record = match self.queues[usize::from(number)].phase {
                Phase::Held => self.record(number)?,
                _ => continue,
            };
            let state = &mut self.queues[usize::from(number)];
            if let Some(rings) = state.rings.clone() {
                orders.push(state.start(
                    number,
                    Arc::clone(&self.memory),
                    rings,
                    record,
                    self.features,
                ));
            }
        }
        Ok(orders)
    }

    fn enable(&mut self, queue: u32, enabled: bool) -> Result<Effects, Refusal> {
        let (queue, state) = self.queue(queue)?;
        state.enabled = enabled;
        match state.phase {
            Phase::Running => {
                Ok(Effects { orders: vec![Order::Enable { queue, enabled }], ..Effects::default() })
            }
            _ => Ok(Effects::default()),
        }
    }

    /// GET_VRING_BASE. The reply comes at once, or from [`drained`](Self::drained).
    fn stop(&mut self, queue: u32) -> Result<Effects, Refusal> {
        let (number, state) = self.queue(queue)?;
        match state.phase {
            Phase::Running => {
                state.phase = Phase::Stopping;
                Ok(Effects { orders: vec![Order::Stop { queue: number }], ..Effects::default() })
            }
            Phase::Stopping => Err(Refusal::Serving("base")),
            Phase::Held | Phase::Stopped => {
                state.phase = Phase::Stopped;
                state.rings = None;
                Ok(Effects {
                    reply: Some(Reply::base(queue, state.next_available)),
                    ..Effects::default()
                })
            }
        }
    }

    /// Handles a worker's report that it has stopped a queue and answered all fetched requests.
    pub fn drained(&mut self, queue: u16, next_available: u16) -> Option<Reply> {
        let state = self
            .queues
            .get_mut(usize::from(queue))
            .filter(|state| state.phase == Phase::Stopping)?;
        state.phase = Phase::Stopped;
        state.rings = None;
        state.next_available = next_available;
        Some(Reply::base(queue.into(), next_available))
    }

    /// Resets everything except what belongs to the connection: memory, the dirty log, protocol
    /// features and the channel.
    fn reset(&mut self) -> Effects {
        let serving =
            self.queues.iter().any(|queue| matches!(queue.phase, Phase::Running | Phase::Stopping));
        self.queues.iter_mut().for_each(|queue| *queue = QueueState::default());
        self.features = 0;
        self.inflight = None;
        self.memory = Arc::new(self.memory.with_log(None));
        self.held |= serving;
        Effects {
            orders: if serving { vec![Order::Abandon] } else { Vec::new() },
            ..Effects::default()
        }
    }

    /// Whether the guest migrates while a queue is held. No message is taken then: the queue would
    /// stop without answering the requests in its record, which the destination does not get.
    pub fn holds_up_migration(&self) -> bool {
        self.features & config_space::LOG_ALL != 0
            && self.queues.iter().any(|queue| queue.phase == Phase::Held)
    }

    /// Starts the queues that were held, because no worker has abandoned requests any more.
    ///
    /// # Errors
    /// If one of them cannot be started any more: the connection must be closed.
    pub fn release(&mut self) -> Result<Vec<Order>, Refusal> {
        self.held = false;
        self.start_held()
    }

    /// Stops all running queues, once their fetched requests are answered, because this process
    /// ends.
    pub fn wind_down(&mut self) -> Vec<Order> {
        let mut orders = Vec::new();
        for (queue, state) in (0..).zip(&mut self.queues) {
            match state.phase {
                Phase::Running => {
                    state.phase = Phase::Stopping;
                    orders.push(Order::Stop { queue });
                }
                Phase::Held => state.phase = Phase::Stopped,
                Phase::Stopped | Phase::Stopping => {}
            }
        }
        orders
    }

    fn config(&mut self, offset: u32, bytes: u32, flags: u32) -> Result<Effects, Refusal> {
        self.needs(config_space::PROTOCOL_CONFIG)?;
        let start = offset.checked_sub(config_space::MMIO_CONFIG_OFFSET).unwrap_or(offset);
        // The part that was read includes the capacity, the only field that changes.
        self.space_known |= start == 0 && bytes as usize >= size_of::<u64>();
        let end = u64::from(start) + u64::from(bytes);
        let part = self.space.get(start as usize..usize::try_from(end).unwrap_or(usize::MAX));
        // An empty part tells the front-end that the range is invalid.
        let part = part.unwrap_or_default().to_vec();
        Ok(Effects { reply: Some(Reply::config(offset, flags, part)), ..Effects::default() })
    }

    fn create_inflight(&mut self, command: InflightLayout) -> Result<Effects, Refusal> {
        let InflightLayout { queues, queue_size, .. } = command;
        self.needs(config_space::PROTOCOL_INFLIGHT_SHMFD)?;
        let (fd, bytes) = InflightRegion::create(queues, queue_size)?;
        let layout = InflightLayout { bytes, offset: 0, queues, queue_size };
        // The record is used from now on, whether or not the front-end sends it back with
        // SET_INFLIGHT_FD.
        self.adopt_inflight(layout, fd.as_fd())?;
        Ok(Effects { reply: Some(Reply::inflight(layout, fd)), ..Effects::default() })
    }

    fn adopt_inflight(
        &mut self,
        layout: InflightLayout,
        fd: BorrowedFd<'_>,
    ) -> Result<Effects, Refusal> {
        self.needs(config_space::PROTOCOL_INFLIGHT_SHMFD)?;
        if self.is_serving() {
            return Err(Refusal::Serving("inflight_region"));
        }
        let InflightLayout { bytes, offset, queues, queue_size } = layout;
        self.inflight =
            Some(Arc::new(InflightRegion::adopt(fd, offset, bytes, queues, queue_size)?));
        Ok(Effects::default())
    }

    /// Takes over changes of the volume. Returns whether the config space has changed.
    pub fn update(&mut self, export: &Export) -> bool {
        let space = config_space::config_space(export, self.shape.queues);
        let changed = std::mem::replace(&mut self.space, space) != space;
        self.space_known &= !changed;
        changed
    }

    /// Whether queues are running and the front-end may have an old copy of the config space. QEMU
    /// reads it when it creates its device, but not when it reconnects, and ignores changes while
    /// no queue is running.
    pub fn is_behind(&self) -> bool {
        self.is_serving() && !self.space_known
    }

    /// Records that the front-end was told to read the config space.
    pub fn told(&mut self) {
        self.space_known |= self.is_serving();
    }

    /// The socket for messages to the front-end, if it wants to hear of changes.
    pub fn channel(&self) -> Option<BorrowedFd<'_>> {
        let wanted = config_space::PROTOCOL_BACKEND_REQ | config_space::PROTOCOL_CONFIG;
        self.channel.as_ref().filter(|_| self.has(wanted)).map(AsFd::as_fd)
    }

    /// Closes that socket, because it does not work.
    pub fn close_channel(&mut self) {
        self.channel = None;
    }
}

fn number(request: u32, number: u64) -> Effects {
    Effects { reply: Some(Reply { request, body: Body::Number(number) }), ..Effects::default() }
}

#[cfg(test)]
mod tests;
