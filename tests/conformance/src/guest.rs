//! A guest that can do everything wrong. It writes its memory and virtqueues itself. For valid
//! messages it uses the front-end of the `vhost` crate, for invalid ones it sends raw bytes.
//!
//! Called by the tests of bad guests and bad messages. Numbers and layouts are written again from
//! virtio 1.2 and QEMU's vhost-user page, so that this guest does not repeat mistakes of the
//! device. Modules: [`memory`] → [`ring`] → [`message`] → [`fixture`]. Must never know: the
//! device's code.

pub mod fixture;
pub mod memory;
pub mod message;
pub mod ring;

use anyhow::{Context, ensure};
use memory::Memory;
use message::{Raw, Verdict};
use ring::{Desc, Ring, WRITE};
use std::fs::File;
use std::os::fd::AsRawFd;
use std::path::Path;
use std::time::Duration;
use vhost::vhost_user::message::{VhostUserConfigFlags, VhostUserHeaderFlag, VhostUserInflight};
use vhost::vhost_user::{Frontend, VhostUserFrontend, VhostUserProtocolFeatures};
use vhost::{VhostBackend, VringConfigData};

/// Feature bits (virtio 1.2, 5.2.3 and 6; vhost-user, "Feature negotiation").
pub mod feature {
    /// VIRTIO_BLK_F_RO
    pub const READ_ONLY: u64 = 1 << 5;
    /// VIRTIO_BLK_F_FLUSH
    pub const FLUSH: u64 = 1 << 9;
    /// VIRTIO_BLK_F_MQ
    pub const MQ: u64 = 1 << 12;
    /// VIRTIO_BLK_F_DISCARD
    pub const DISCARD: u64 = 1 << 13;
    /// VIRTIO_BLK_F_WRITE_ZEROES
    pub const WRITE_ZEROES: u64 = 1 << 14;
    /// VHOST_F_LOG_ALL
    pub const LOG_ALL: u64 = 1 << 26;
    /// VIRTIO_F_INDIRECT_DESC
    pub const INDIRECT: u64 = 1 << 28;
    /// VIRTIO_F_EVENT_IDX
    pub const EVENT_INDEX: u64 = 1 << 29;
    /// VHOST_USER_F_PROTOCOL_FEATURES
    pub const PROTOCOL: u64 = 1 << 30;
    /// VIRTIO_F_VERSION_1
    pub const VERSION_1: u64 = 1 << 32;
}

/// Types of requests (virtio 1.2, 5.2.6).
pub mod kind {
    /// VIRTIO_BLK_T_IN
    pub const IN: u32 = 0;
    /// VIRTIO_BLK_T_OUT
    pub const OUT: u32 = 1;
    /// VIRTIO_BLK_T_FLUSH
    pub const FLUSH: u32 = 4;
    /// VIRTIO_BLK_T_GET_ID
    pub const GET_ID: u32 = 8;
    /// VIRTIO_BLK_T_DISCARD
    pub const DISCARD: u32 = 11;
    /// VIRTIO_BLK_T_WRITE_ZEROES
    pub const WRITE_ZEROES: u32 = 13;
}

/// VIRTIO_BLK_S_OK
pub const OK: u8 = 0;
/// VIRTIO_BLK_S_IOERR
pub const IOERR: u8 = 1;
/// VIRTIO_BLK_S_UNSUPP
pub const UNSUPP: u8 = 2;
/// The value of a status byte that the device has not written yet.
pub const UNANSWERED: u8 = 0xff;

/// Time limit for an answer on a busy machine.
pub const PATIENCE: Duration = Duration::from_secs(40);

/// Options of a guest.
#[derive(Clone, Copy, Debug)]
pub struct Setup {
    /// Virtqueues.
    pub queues: u16,
    /// Descriptors of each queue.
    pub size: u16,
    /// Features to accept if they are offered, in addition to VERSION_1 and PROTOCOL.
    pub features: u64,
    /// Record requests in flight in shared memory.
    pub inflight: bool,
}

impl Default for Setup {
    fn default() -> Self {
        let features = feature::FLUSH | feature::DISCARD | feature::WRITE_ZEROES | feature::MQ;
        Self { queues: 1, size: 128, features, inflight: false }
    }
}

/// A piece of a request.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Piece {
    /// Bytes that the device reads.
    Out(Vec<u8>),
    /// Bytes that it writes.
    In(u32),
}

/// A request that is in a queue.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Chain {
    /// Its first descriptor.
    pub head: u16,
    /// Guest address and length of each piece.
    pub pieces: Vec<(u64, u32)>,
}

impl Chain {
    /// Guest address of its last byte, which is the status.
    pub fn status(&self) -> u64 {
        self.pieces.last().map_or(0, |(address, length)| address + u64::from(*length) - 1)
    }
}

/// A request's header.
pub fn header(kind: u32, sector: u64) -> Vec<u8> {
    [&kind.to_le_bytes()[..], &[0; 4], &sector.to_le_bytes()].concat()
}

/// The range for a discard or for zeroing.
pub fn range(sector: u64, sectors: u32, flags: u32) -> Vec<u8> {
    [&sector.to_le_bytes()[..], &sectors.to_le_bytes(), &flags.to_le_bytes()].concat()
}

/// A read, with one piece each for header, data and status.
pub fn read_request(sector: u64, bytes: u32) -> [Piece; 3] {
    [Piece::Out(header(kind::IN, sector)), Piece::In(bytes), Piece::In(1)]
}

/// A write, with one piece each for header, data and status.
pub fn write_request(sector: u64, data: Vec<u8>) -> [Piece; 3] {
    [Piece::Out(header(kind::OUT, sector)), Piece::Out(data), Piece::In(1)]
}

/// A discard or a zeroing of one range.
pub fn range_request(kind: u32, sector: u64, sectors: u32, flags: u32) -> [Piece; 3] {
    [Piece::Out(header(kind, 0)), Piece::Out(range(sector, sectors, flags)), Piece::In(1)]
}

/// A guest. Dropping it closes its connection.
pub struct Guest {
    /// Its memory.
    pub memory: Memory,
    /// Its queues.
    pub rings: Vec<Ring>,
    /// The connection, for valid messages.
    pub frontend: Frontend,
    /// The same connection, for single bytes.
    pub raw: Raw,
    /// The in-flight record and its layout.
    pub inflight: Option<(VhostUserInflight, File)>,
    setup: Setup,
    /// The accepted features.
    pub features: u64,
}

impl std::fmt::Debug for Guest {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Guest").field("setup", &self.setup).finish_non_exhaustive()
    }
}

impl Guest {
    /// Connects without sending anything.
    ///
    /// # Errors
    /// If nothing listens.
    pub fn silent(socket: &Path, setup: Setup) -> anyhow::Result<Self> {
        let raw = Raw::connect(socket)?;
        let frontend = Frontend::from_stream(raw.stream()?, u64::from(setup.queues));
        let rings = (0..setup.queues)
            .map(|queue| Ring::new(queue, setup.size))
            .collect::<Result<_, _>>()?;
        Ok(Self {
            memory: Memory::new()?,
            rings,
            frontend,
            raw,
            inflight: None,
            setup,
            features: 0,
        })
    }

    /// Connects and negotiates features.
    ///
    /// # Errors
    /// If the device refuses.
    pub fn greeted(socket: &Path, setup: Setup) -> anyhow::Result<Self> {
        let mut guest = Self::silent(socket, setup)?;
        guest.greet()?;
        Ok(guest)
    }

    /// Connects, negotiates, shares its memory and starts its queues.
    ///
    /// # Errors
    /// If the device refuses.
    pub fn started(socket: &Path, setup: Setup) -> anyhow::Result<Self> {
        let mut guest = Self::greeted(socket, setup)?;
        guest.start()?;
        Ok(guest)
    }

    /// Like [`Guest::started`], with one queue.
    ///
    /// # Errors
    /// If the device refuses.
    pub fn usual(socket: &Path) -> anyhow::Result<Self> {
        Self::started(socket, Setup::default())
    }

    /// Connects again with the same memory, rings and in-flight record, as QEMU does when its
    /// device has disappeared.
    ///
    /// # Errors
    /// If the device refuses.
    pub fn reconnect(&mut self, socket: &Path) -> anyhow::Result<()> {
        self.raw = Raw::connect(socket)?;
        self.frontend = Frontend::from_stream(self.raw.stream()?, u64::from(self.setup.queues));
        self.greet()?;
        self.start()
    }

    /// Negotiates features.
    ///
    /// # Errors
    /// If the device refuses.
    pub fn greet(&mut self) -> anyhow::Result<()> {
        let frontend = &mut self.frontend;
        frontend.set_owner().context("SET_OWNER")?;
        let offered = frontend.get_features().context("GET_FEATURES")?;
        let basic = feature::VERSION_1 | feature::PROTOCOL;
        ensure!(offered & basic == basic, "features={offered:#x}");
        let protocol = frontend.get_protocol_features().context("GET_PROTOCOL_FEATURES")?;
        frontend
            .set_protocol_features(protocol & wanted_protocol())
            .context("SET_PROTOCOL_FEATURES")?;
        frontend.set_hdr_flags(VhostUserHeaderFlag::NEED_REPLY);
        self.features = offered & (basic | self.setup.features);
        frontend.set_features(self.features).context("SET_FEATURES")?;
        Ok(())
    }

    /// Shares memory and starts all queues.
    ///
    /// # Errors
    /// If the device refuses.
    pub fn start(&mut self) -> anyhow::Result<()> {
        // Repeated because a reset disables them. QEMU does this at every start too.
        self.frontend.set_features(self.features).context("SET_FEATURES")?;
        self.record()?;
        self.frontend.set_mem_table(&[self.memory.region()]).context("SET_MEM_TABLE")?;
        (0..self.rings.len()).try_for_each(|queue| self.start_queue(queue))
    }

    /// Makes the device record requests in flight, in the existing record or in a new one.
    fn record(&mut self) -> anyhow::Result<()> {
        if self.setup.inflight {
            let (queues, size) = (self.setup.queues, self.setup.size);
            if self.inflight.is_none() {
                let options = VhostUserInflight::new(0, 0, queues, size);
                self.inflight =
                    Some(self.frontend.get_inflight_fd(&options).context("GET_INFLIGHT_FD")?);
            }
            if let Some((area, file)) = &self.inflight {
                self.frontend.set_inflight_fd(area, file.as_raw_fd()).context("SET_INFLIGHT_FD")?;
            }
        }
        Ok(())
    }

    /// Starts a queue at the guest's current position in it.
    ///
    /// # Errors
    /// If the device refuses.
    pub fn start_queue(&mut self, queue: usize) -> anyhow::Result<()> {
        let ring = &self.rings[queue];
        self.frontend.set_vring_num(queue, ring.size).context("SET_VRING_NUM")?;
        let base = self.memory.u16(ring.used + 2)?;
        self.frontend.set_vring_base(queue, base).context("SET_VRING_BASE")?;
        self.frontend.set_vring_addr(queue, &self.addresses(queue)).context("SET_VRING_ADDR")?;
        self.frontend.set_vring_kick(queue, &ring.kick.shared()?).context("SET_VRING_KICK")?;
        self.frontend.set_vring_call(queue, &ring.call.shared()?).context("SET_VRING_CALL")?;
        self.frontend.set_vring_err(queue, &ring.error.shared()?).context("SET_VRING_ERR")?;
        self.frontend.set_vring_enable(queue, true).context("SET_VRING_ENABLE")
    }

    /// Addresses of a queue in the front-end's address space.
    pub fn addresses(&self, queue: usize) -> VringConfigData {
        let ring = &self.rings[queue];
        VringConfigData {
            queue_max_size: ring.size,
            queue_size: ring.size,
            flags: 0,
            desc_table_addr: self.memory.user(ring.descriptors),
            used_ring_addr: self.memory.user(ring.used),
            avail_ring_addr: self.memory.user(ring.available),
            log_addr: None,
        }
    }

    /// Copies pieces to memory and describes them as one chain, without offering it.
    ///
    /// # Errors
    /// If there is not enough memory.
    pub fn describe(&mut self, queue: usize, pieces: &[Piece]) -> anyhow::Result<Chain> {
        let buffers = self.allocate(pieces)?;
        let writes = |at: usize| if matches!(pieces[at], Piece::In(_)) { WRITE } else { 0 };
        let parts: Vec<Desc> = (buffers.iter().enumerate())
            .map(|(at, &(address, length))| Desc { address, length, flags: writes(at), next: 0 })
            .collect();
        let head = self.rings[queue].chain(&self.memory, &parts)?;
        Ok(Chain { head, pieces: buffers })
    }

    /// Copies each piece to its own place in memory. The last byte that the device may write is set
    /// to [`UNANSWERED`].
    ///
    /// # Errors
    /// If there is not enough memory.
    pub fn allocate(&mut self, pieces: &[Piece]) -> anyhow::Result<Vec<(u64, u32)>> {
        let mut buffers = Vec::new();
        for piece in pieces {
            let bytes = match piece {
                Piece::Out(bytes) => bytes.clone(),
                Piece::In(length) => vec![UNANSWERED; *length as usize],
            };
            let address = self.memory.take(bytes.len() as u64)?;
            self.memory.write(address, &bytes)?;
            buffers.push((address, bytes.len() as u32));
        }
        Ok(buffers)
    }

    /// Offers a chain to the device and notifies it.
    ///
    /// # Errors
    /// Those of the system.
    pub fn offer(&mut self, queue: usize, head: u16) -> anyhow::Result<()> {
        self.rings[queue].offer(&self.memory, head)?;
        self.rings[queue].kick.ring()
    }

    /// Describes pieces as one request and offers it.
    ///
    /// # Errors
    /// If there is not enough memory.
    pub fn ask(&mut self, queue: usize, pieces: &[Piece]) -> anyhow::Result<Chain> {
        let chain = self.describe(queue, pieces)?;
        self.offer(queue, chain.head)?;
        Ok(chain)
    }

    /// Offers a request on the first queue whose data is in these buffers, wherever they are.
    /// Returns the address of its status.
    ///
    /// # Errors
    /// If there is not enough memory.
    pub fn ask_with(&mut self, header: Vec<u8>, data: &[Desc]) -> anyhow::Result<u64> {
        let ends = self.allocate(&[Piece::Out(header), Piece::In(1)])?;
        let first = Desc { address: ends[0].0, length: ends[0].1, flags: 0, next: 0 };
        let last = Desc { address: ends[1].0, length: 1, flags: WRITE, next: 0 };
        let head = self.rings[0].chain(&self.memory, &[&[first][..], data, &[last]].concat())?;
        self.offer(0, head)?;
        Ok(last.address)
    }

    /// The next answer in a queue: its head, and how many bytes the device claims to have written.
    ///
    /// # Errors
    /// If there is none.
    pub fn used(&mut self, queue: usize) -> anyhow::Result<(u32, u32)> {
        self.rings[queue].used(&self.memory)
    }

    /// Sends a request, waits for it, and returns the status.
    ///
    /// # Errors
    /// If there is no answer, or one to another request.
    pub fn status(&mut self, queue: usize, pieces: &[Piece]) -> anyhow::Result<u8> {
        let chain = self.ask(queue, pieces)?;
        self.finish(queue, &chain)
    }

    /// Waits for the only request in flight, and returns its status.
    ///
    /// # Errors
    /// If there is no answer, or one to another request.
    pub fn finish(&mut self, queue: usize, chain: &Chain) -> anyhow::Result<u8> {
        let (head, _) = self.used(queue)?;
        ensure!(
            head == u32::from(chain.head),
            "answered another: head={head} wanted={}",
            chain.head
        );
        Ok(self.memory.read(chain.status(), 1)?[0])
    }

    /// Checks that these pieces, as one chain, get this status.
    ///
    /// # Errors
    /// If they do not.
    pub fn expect(&mut self, pieces: &[Piece], wanted: u8) -> anyhow::Result<()> {
        let status = self.status(0, pieces)?;
        ensure!(status == wanted, "status={status} wanted={wanted} pieces={pieces:?}");
        Ok(())
    }

    /// Writes data, which must succeed.
    ///
    /// # Errors
    /// If it fails.
    pub fn write(&mut self, sector: u64, data: &[u8]) -> anyhow::Result<()> {
        self.expect(&write_request(sector, data.to_vec()), OK)
    }

    /// Reads data, which must succeed.
    ///
    /// # Errors
    /// If it fails.
    pub fn read(&mut self, sector: u64, bytes: u32) -> anyhow::Result<Vec<u8>> {
        let chain = self.ask(0, &read_request(sector, bytes))?;
        let (_, written) = self.used(0)?;
        let status = self.memory.read(chain.status(), 1)?[0];
        ensure!(status == OK, "read failed: sector={sector} bytes={bytes} status={status}");
        ensure!(written == bytes + 1, "says to have written {written} of {}", bytes + 1);
        self.memory.read(chain.pieces[1].0, bytes as usize)
    }

    /// Checks that the device reports a queue as broken.
    ///
    /// # Errors
    /// If it does not.
    pub fn broken(&self, queue: usize) -> anyhow::Result<()> {
        self.rings[queue].error.wait(PATIENCE).context("no error of the queue was signalled")
    }

    /// Checks that a queue breaks, or that its request is answered with an error.
    ///
    /// # Errors
    /// If neither happens, or the request succeeds.
    pub fn broken_or_refused(&mut self, queue: usize, status: u64) -> anyhow::Result<()> {
        spline_harness::wait_until("an error", PATIENCE, || {
            if self.rings[queue].error.is_rung()? {
                return Ok(Some(()));
            }
            let found = self.memory.read(status, 1)?[0];
            ensure!(found != OK, "should not have succeeded");
            Ok((found != UNANSWERED).then_some(()))
        })
    }

    /// Sets up a broken queue again, and checks that it works.
    ///
    /// # Errors
    /// If it does not.
    pub fn repair(&mut self, queue: usize) -> anyhow::Result<()> {
        self.frontend.get_vring_base(queue).context("GET_VRING_BASE")?;
        self.rings[queue] = Ring::new(self.rings[queue].queue, self.rings[queue].size)?;
        self.rings[queue].clear(&self.memory)?;
        // After a new start, the driver has nothing in flight.
        self.inflight = None;
        self.record()?;
        self.start_queue(queue)?;
        let status = self.status(queue, &read_request(0, 512))?;
        ensure!(status == OK, "a queue that was made anew does not serve: status={status}");
        Ok(())
    }

    /// Reads the device's configuration.
    ///
    /// # Errors
    /// If it does not answer.
    pub fn config(&mut self, offset: u32, bytes: u32) -> anyhow::Result<Vec<u8>> {
        let room = vec![0; bytes as usize];
        let (_, config) =
            self.frontend.get_config(offset, bytes, VhostUserConfigFlags::empty(), &room)?;
        Ok(config)
    }

    /// Number of requests that are in the queue's in-flight record as fetched and not answered.
    ///
    /// # Errors
    /// If there is no record.
    pub fn recorded(&self, queue: usize) -> anyhow::Result<Vec<u16>> {
        let (area, file) = self.inflight.as_ref().context("nothing is recorded")?;
        let each = area.mmap_size / u64::from(area.num_queues);
        let mut bytes = vec![0; each as usize];
        std::os::unix::fs::FileExt::read_exact_at(
            file,
            &mut bytes,
            area.mmap_offset + queue as u64 * each,
        )?;
        // struct QueueRegionSplit: 16 bytes, then 16 for each descriptor. The first of these is its
        // in-flight flag.
        let flags = bytes[16..].as_chunks::<16>().0.iter().take(usize::from(area.queue_size));
        Ok((0..).zip(flags).filter(|(_, state)| state[0] == 1).map(|(head, _)| head).collect())
    }

    /// Waits until this many requests are in the in-flight record of the first queue.
    ///
    /// # Errors
    /// If the device does not fetch them.
    pub fn wait_until_fetched(&self, count: usize) -> anyhow::Result<()> {
        spline_harness::wait_until("the requests to be fetched", PATIENCE, || {
            Ok((self.recorded(0)?.len() == count).then_some(()))
        })
    }

    /// Sends a message that the device must refuse, with an error or by closing the connection.
    ///
    /// # Errors
    /// If it is accepted.
    pub fn turned_down(
        &self,
        request: u32,
        body: &[u8],
        fds: &[std::os::fd::BorrowedFd<'_>],
    ) -> anyhow::Result<Verdict> {
        let verdict = self.raw.verdict(request, body, fds)?;
        ensure!(
            verdict != Verdict::Accepted,
            "should have been turned down: request={request} body={body:x?}"
        );
        Ok(verdict)
    }
}

/// Protocol features of this front-end.
fn wanted_protocol() -> VhostUserProtocolFeatures {
    type P = VhostUserProtocolFeatures;
    P::MQ
        | P::CONFIG
        | P::REPLY_ACK
        | P::CONFIGURE_MEM_SLOTS
        | P::INFLIGHT_SHMFD
        | P::BACKEND_REQ
        | P::LOG_SHMFD
        | P::RESET_DEVICE
}
