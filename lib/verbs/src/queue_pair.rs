//! One reliable queue pair, with its buffers and completion queues.

use crate::VerbsError;
use crate::device::{Device, gid_of};
use crate::ffi::{
    self, CompletionChannel, Context, Functions, MemoryRegion, Owned, Qp, QpAttributes, QpInit,
    ReceiveRequest, Route, Segment, SendRequest, WorkCompletion, check, mask, state,
};
use libc::{c_int, c_void};
use std::ffi::CStr;
use std::hash::{BuildHasher, RandomState};
use std::io;
use std::net::IpAddr;
use std::os::fd::RawFd;
use std::ptr::null_mut;

/// Sends whose acknowledgement may be missing. That lags behind the peer's own answers.
const SENDS_MAX: u32 = 256;
/// Sequence numbers of packets have 24 bits.
const SEQUENCE_MASK: u32 = (1 << 24) - 1;
/// A packet is sent again after 4.096 µs times 2 to this power: 34 ms. A card may take four
/// times as long, which must still be less than the time after which a path is given up.
const TIMEOUT_EXPONENT: u8 = 13;
/// The most that a pair can count. For a receiver without a buffer, it means no limit.
const RETRIES: u8 = 7;
/// How long a sender pauses if no buffer is posted: 0.64 ms. Credits keep that from happening.
const NOT_READY_CODE: u8 = 12;
const HOP_LIMIT: u8 = 64;

/// The buffers of a pair.
#[derive(Clone, Copy, Debug)]
pub struct Shape {
    /// Of each.
    pub buffer_bytes: usize,
    /// Their number for sending,
    pub sends: usize,
    /// and for receiving.
    pub receives: usize,
}

/// What a peer must know of a pair, besides its host's IP address.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Address {
    /// The number of the pair.
    pub number: u32,
    /// That of its first packet. It is random, so that no late packet of an older pair fits.
    pub sequence: u32,
    /// The largest packet, from 1 (256 bytes) to 5 (4096).
    pub mtu: u8,
}

/// A message that has arrived.
#[derive(Clone, Copy, Debug)]
pub struct Completion {
    /// The receive buffer that has it.
    pub buffer: usize,
    /// Its length.
    pub bytes: u32,
    /// The number that was sent with it.
    pub immediate: u32,
}

/// Memory of its own pages, which the device reads and writes.
struct Pages {
    start: *mut u8,
    bytes: usize,
}

impl Pages {
    fn new(bytes: usize) -> io::Result<Self> {
        let (access, kind) =
            (libc::PROT_READ | libc::PROT_WRITE, libc::MAP_PRIVATE | libc::MAP_ANONYMOUS);
        // SAFETY: the kernel chooses the place.
        let start = unsafe { libc::mmap(null_mut(), bytes, access, kind, -1, 0) };
        if start == libc::MAP_FAILED {
            return Err(io::Error::last_os_error());
        }
        Ok(Self { start: start.cast(), bytes })
    }
}

impl Drop for Pages {
    fn drop(&mut self) {
        // SAFETY: nothing refers to them. A device that still has them keeps its own reference.
        unsafe { libc::munmap(self.start.cast(), self.bytes) };
    }
}

/// A queue pair. Making, connecting and dropping it block; all else returns at once.
pub struct QueuePair {
    // The fields are destroyed in this order.
    pair: Owned<Qp>,
    sent: Owned<c_void>,
    received: Owned<c_void>,
    events: Owned<CompletionChannel>,
    region: Owned<MemoryRegion>,
    _domain: Owned<c_void>,
    device: Device,
    pages: Pages,
    verbs: &'static Functions,
    shape: Shape,
    address: Address,
    /// For each receive buffer, whether the device may write it.
    is_posted: Vec<bool>,
}

// SAFETY: the objects of libibverbs may be used from any thread.
unsafe impl Send for QueuePair {}

impl QueuePair {
    /// Makes a pair on the device that has the address `here`, and posts all receive buffers.
    ///
    /// # Errors
    /// Why RDMA can not be used there.
    pub fn open(here: IpAddr, shape: Shape) -> Result<Self, VerbsError> {
        let verbs = ffi::functions()?;
        let device = Device::with_address(verbs, here)?;
        let bytes = (shape.sends + shape.receives) * shape.buffer_bytes;
        let pages = Pages::new(bytes).map_err(VerbsError::NoMemory)?;

        let context = device.context.get();
        // SAFETY: each call gets objects that were made before it, and that outlive its own.
        let mut pair = unsafe {
            let domain = (verbs.ibv_alloc_pd)(context);
            let domain = Owned::new("ibv_alloc_pd", domain, verbs.ibv_dealloc_pd)?;
            let region =
                (verbs.ibv_reg_mr)(domain.get(), pages.start, bytes, ffi::ACCESS_LOCAL_WRITE);
            let region = Owned::new("ibv_reg_mr", region, verbs.ibv_dereg_mr)
                .map_err(|_| VerbsError::NoMemory(io::Error::last_os_error()))?;

            let events = (verbs.ibv_create_comp_channel)(context);
            let events =
                Owned::new("ibv_create_comp_channel", events, verbs.ibv_destroy_comp_channel)?;
            let unblocked = libc::fcntl((*events.get()).fd, libc::F_SETFL, libc::O_NONBLOCK);
            check("fcntl", unblocked)?;
            let queue = |entries: usize, events| {
                let queue = (verbs.ibv_create_cq)(context, entries as c_int, null_mut(), events, 0);
                Owned::new("ibv_create_cq", queue, verbs.ibv_destroy_cq)
            };
            let received = queue(shape.receives, events.get())?;
            // Nobody waits for a send. One that fails ends the posted receives too.
            let sent = queue(SENDS_MAX as usize, null_mut())?;

            let mut wanted = QpInit {
                send_cq: sent.get(),
                recv_cq: received.get(),
                max_send_wr: SENDS_MAX,
                max_recv_wr: shape.receives as u32,
                max_send_sge: 1,
                max_recv_sge: 1,
                qp_type: ffi::QPT_RC,
                sq_sig_all: 1,
                ..QpInit::default()
            };
            let pair = (verbs.ibv_create_qp)(domain.get(), &mut wanted);
            let pair = Owned::new("ibv_create_qp", pair, verbs.ibv_destroy_qp)?;

            let sequence = RandomState::new().hash_one(()) as u32 & SEQUENCE_MASK;
            let address = Address { number: (*pair.get()).qp_num, sequence, mtu: device.mtu };
            let (_domain, is_posted) = (domain, vec![false; shape.receives]);
            Self {
                pair,
                sent,
                received,
                events,
                region,
                _domain,
                device,
                pages,
                verbs,
                shape,
                address,
                is_posted,
            }
        };

        // Without access flags, a peer can neither read nor write.
        let port_num = pair.device.port;
        let first = QpAttributes { qp_state: state::INIT, port_num, ..QpAttributes::default() };
        pair.modify(first, mask::PKEY_INDEX | mask::PORT | mask::ACCESS_FLAGS)?;
        (0..shape.receives).try_for_each(|buffer| pair.post_receive(buffer))?;
        Ok(pair)
    }

    /// What its peer must be told.
    pub fn address(&self) -> Address {
        self.address
    }

    /// Makes it ready to exchange messages with the pair `theirs` on the host `peer`.
    ///
    /// # Errors
    /// If the device refuses the address, or finds no route.
    pub fn connect(&mut self, peer: IpAddr, theirs: Address) -> Result<(), VerbsError> {
        let ah_attr = Route {
            dgid: gid_of(peer),
            sgid_index: self.device.gid_index,
            hop_limit: HOP_LIMIT,
            is_global: 1,
            port_num: self.device.port,
            ..Route::default()
        };
        let receiving = QpAttributes {
            qp_state: state::READY_TO_RECEIVE,
            path_mtu: theirs.mtu.clamp(1, self.device.mtu.max(1)).into(),
            dest_qp_num: theirs.number,
            rq_psn: theirs.sequence & SEQUENCE_MASK,
            min_rnr_timer: NOT_READY_CODE,
            ah_attr,
            ..QpAttributes::default()
        };
        let of_peer = mask::AV | mask::PATH_MTU | mask::DEST_QPN | mask::RQ_PSN;
        self.modify(receiving, of_peer | mask::MAX_DEST_RD_ATOMIC | mask::MIN_RNR_TIMER)?;

        let sending = QpAttributes {
            qp_state: state::READY_TO_SEND,
            sq_psn: self.address.sequence,
            timeout: TIMEOUT_EXPONENT,
            retry_cnt: RETRIES,
            rnr_retry: RETRIES,
            ..QpAttributes::default()
        };
        let of_retries = mask::TIMEOUT | mask::RETRY_CNT | mask::RNR_RETRY;
        self.modify(sending, of_retries | mask::SQ_PSN | mask::MAX_QP_RD_ATOMIC)
    }

    /// A send buffer. It must not be changed until the peer has the message that it had before.
    pub fn send_buffer(&mut self, buffer: usize) -> &mut [u8] {
        assert!(buffer < self.shape.sends, "no such buffer: {buffer}");
        // SAFETY: it lies within the pages, and the device only reads it.
        unsafe { std::slice::from_raw_parts_mut(self.start_of(buffer), self.shape.buffer_bytes) }
    }

    /// A receive buffer, from its completion until it is posted again.
    pub fn receive_buffer(&self, buffer: usize) -> &[u8] {
        assert!(!self.is_posted[buffer], "the device has the buffer: {buffer}");
        let start = self.start_of(self.shape.sends + buffer);
        // SAFETY: it lies within the pages, and the device does not write it now.
        unsafe { std::slice::from_raw_parts(start, self.shape.buffer_bytes) }
    }

    /// Sends the first `bytes` of a send buffer, which may be none, and a number.
    ///
    /// # Errors
    /// If this or an earlier send has failed.
    pub fn post_send(
        &mut self,
        buffer: usize,
        bytes: u32,
        immediate: u32,
    ) -> Result<(), VerbsError> {
        while self.poll(&self.sent)?.is_some() {}

        assert!(bytes as usize <= self.send_buffer(buffer).len(), "too long: {bytes}");
        let segment = self.segment(buffer, bytes);
        let mut request = SendRequest {
            sg_list: &segment,
            num_sge: (bytes > 0).into(),
            opcode: ffi::WR_SEND_WITH_IMM,
            imm_data: immediate.to_be(),
            ..SendRequest::default()
        };
        // SAFETY: the request is copied, and its segment lies in the region.
        let result =
            unsafe { (self.driver().post_send)(self.pair.get(), &mut request, &mut null_mut()) };
        check("ibv_post_send", result)
    }

    /// Gives a receive buffer back to the device.
    ///
    /// # Errors
    /// If the pair has failed.
    pub fn post_receive(&mut self, buffer: usize) -> Result<(), VerbsError> {
        assert!(!std::mem::replace(&mut self.is_posted[buffer], true), "posted twice: {buffer}");
        let segment = self.segment(self.shape.sends + buffer, self.shape.buffer_bytes as u32);
        let mut request = ReceiveRequest {
            wr_id: buffer as u64,
            next: null_mut(),
            sg_list: &segment,
            num_sge: 1,
        };
        // SAFETY: the request is copied, and its segment lies in the region.
        let result =
            unsafe { (self.driver().post_recv)(self.pair.get(), &mut request, &mut null_mut()) };
        check("ibv_post_recv", result)
    }

    /// The next message that has arrived.
    ///
    /// # Errors
    /// If the pair has failed.
    pub fn receive(&mut self) -> Result<Option<Completion>, VerbsError> {
        let polled = self.poll(&self.received);
        if polled.is_err() {
            // A failed send is the cause, if there is one.
            while self.poll(&self.sent)?.is_some() {}
        }
        let Some(done) = polled? else { return Ok(None) };

        let buffer = done.wr_id as usize;
        self.is_posted[buffer] = false;
        let has_immediate = done.wc_flags & ffi::WC_WITH_IMM != 0;
        let immediate = if has_immediate { u32::from_be(done.imm_data) } else { 0 };
        Ok(Some(Completion { buffer, bytes: done.byte_len, immediate }))
    }

    /// The descriptor that [`Self::arm`] makes readable.
    pub fn descriptor(&self) -> RawFd {
        // SAFETY: the channel lives as long as this.
        unsafe { (*self.events.get()).fd }
    }

    /// Asks for one event when a further message arrives.
    ///
    /// # Errors
    /// If the device refuses.
    pub fn arm(&mut self) -> Result<(), VerbsError> {
        // SAFETY: the queue lives as long as this.
        check("ibv_req_notify_cq", unsafe { (self.driver().req_notify_cq)(self.received.get(), 0) })
    }

    /// Reads all events from the descriptor. Returns whether there was one.
    pub fn take_events(&mut self) -> bool {
        let (mut queue, mut unused, mut count) = (null_mut(), null_mut(), 0);
        // SAFETY: it writes two pointers. The channel has only this queue.
        unsafe {
            while (self.verbs.ibv_get_cq_event)(self.events.get(), &mut queue, &mut unused) == 0 {
                count += 1;
            }
            (self.verbs.ibv_ack_cq_events)(self.received.get(), count);
        }
        count > 0
    }

    fn poll(&self, queue: &Owned<c_void>) -> Result<Option<WorkCompletion>, VerbsError> {
        let mut done = WorkCompletion::default();
        // SAFETY: it writes at most one completion.
        match unsafe { (self.driver().poll_cq)(queue.get(), 1, &mut done) } {
            1 if done.status == 0 => Ok(Some(done)),
            1 => {
                // SAFETY: it returns a constant text for each number.
                let text = unsafe { CStr::from_ptr((self.verbs.ibv_wc_status_str)(done.status)) };
                Err(VerbsError::Completion(text.to_string_lossy().into_owned()))
            }
            result => check("ibv_poll_cq", result).map(|()| None),
        }
    }

    fn modify(&mut self, mut attributes: QpAttributes, set: c_int) -> Result<(), VerbsError> {
        // SAFETY: it only reads the attributes.
        let result = unsafe {
            (self.verbs.ibv_modify_qp)(self.pair.get(), &mut attributes, set | mask::STATE)
        };
        check("ibv_modify_qp", result)
    }

    fn driver(&self) -> &Context {
        // SAFETY: these fields do not change while the device is open.
        unsafe { &*self.device.context.get() }
    }

    fn start_of(&self, buffer: usize) -> *mut u8 {
        self.pages.start.wrapping_add(buffer * self.shape.buffer_bytes)
    }

    fn segment(&self, buffer: usize, length: u32) -> Segment {
        // SAFETY: the region lives as long as this.
        let lkey = unsafe { (*self.region.get()).lkey };
        Segment { addr: self.start_of(buffer) as u64, length, lkey }
    }
}
