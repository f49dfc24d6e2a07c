//! A guest's driver, for tests. It has memory, writes virtqueues by hand, and reads the used
//! entries.
#![allow(missing_docs, clippy::missing_panics_doc, reason = "only tests use it")]

use crate::memory::{GuestMemory, RegionLayout, Segment};
use crate::queue::{FEATURE_EVENT_INDEX, FEATURE_INDIRECT, Queue, find_rings};
use crate::queue::{QueueStart, Rings};
use rustix::fs::MemfdFlags;
use std::sync::Arc;

/// First address for the guest.
pub const BASE: u64 = 0x10_0000;
/// First address for the front-end.
const USER: u64 = 0x7f00_0000_0000;
/// Bytes of memory.
pub const BYTES: u64 = 4 << 20;
/// Offsets of the descriptor table, the available ring and the used ring.
pub const RINGS: (u64, u64, u64) = (0, 0x8000, 0xa000);
/// Where buffers begin, as a guest address.
pub const BUFFERS: u64 = BASE + 0x10000;

pub const NEXT: u16 = 1;
pub const WRITE: u16 = 2;
pub const INDIRECT: u16 = 4;

/// The driver.
pub struct Driver {
    pub memory: Arc<GuestMemory>,
    pub size: u16,
    offered: u16,
    seen: u16,
}

impl Driver {
    pub fn new(size: u16) -> Self {
        let layout =
            RegionLayout { guest_address: BASE, length: BYTES, user_address: USER, offset: 0 };
        let file = rustix::fs::memfd_create("guest", MemfdFlags::CLOEXEC).expect("memfd");
        rustix::fs::ftruncate(&file, BYTES).expect("grows");
        let memory = Arc::new(GuestMemory::map(vec![(layout, file)]).expect("maps"));
        Self { memory, size, offered: 0, seen: 0 }
    }

    /// A driver whose rings have had so many entries.
    pub fn starting_at(size: u16, index: u16) -> Self {
        let driver = Self { offered: index, seen: index, ..Self::new(size) };
        driver.set_available(index);
        driver.put(BASE + RINGS.2 + 2, &index.to_le_bytes());
        driver
    }

    pub fn rings(&self) -> Rings {
        let (descriptors, available, used) = RINGS;
        find_rings(
            &self.memory,
            self.size,
            (USER + descriptors, USER + available, USER + used),
            None,
        )
        .expect("rings are in memory")
    }

    pub fn start(&self, features: u64) -> QueueStart {
        QueueStart {
            queue: 0,
            size: self.size,
            memory: Arc::clone(&self.memory),
            rings: self.rings(),
            next_available: 0,
            features,
            enabled: true,
            kick: None,
            call: None,
            error: None,
            record: None,
        }
    }

    pub fn queue(&self) -> Queue {
        Queue::start(&mut self.start(FEATURE_INDIRECT)).expect("starts")
    }

    pub fn queue_with_events(&self) -> Queue {
        Queue::start(&mut self.start(FEATURE_INDIRECT | FEATURE_EVENT_INDEX)).expect("starts")
    }

    fn segment(address: u64, length: usize) -> Segment {
        Segment { region: 0, offset: address - BASE, length: length as u32 }
    }

    pub fn put(&self, address: u64, bytes: &[u8]) {
        self.memory.write(Self::segment(address, bytes.len()), 0, bytes);
    }

    pub fn get(&self, address: u64, length: usize) -> Vec<u8> {
        let mut bytes = vec![0; length];
        self.memory.read(Self::segment(address, length), 0, &mut bytes);
        bytes
    }

    fn get_u16(&self, address: u64) -> u16 {
        u16::from_le_bytes(self.get(address, 2).try_into().expect("two bytes"))
    }

    pub fn descriptor_bytes(address: u64, length: u32, flags: u16, next: u16) -> [u8; 16] {
        let mut bytes = [0; 16];
        bytes[..8].copy_from_slice(&address.to_le_bytes());
        bytes[8..12].copy_from_slice(&length.to_le_bytes());
        bytes[12..14].copy_from_slice(&flags.to_le_bytes());
        bytes[14..].copy_from_slice(&next.to_le_bytes());
        bytes
    }

    pub fn describe(&self, at: u16, address: u64, length: u32, flags: u16, next: u16) {
        self.put(
            BASE + RINGS.0 + 16 * u64::from(at),
            &Self::descriptor_bytes(address, length, flags, next),
        );
    }

    /// Writes a chain from descriptor `first` on. Each part is an address, a length, and whether it
    /// is writable.
    pub fn chain(&self, first: u16, parts: &[(u64, u32, bool)]) {
        for (number, (address, length, writable)) in parts.iter().enumerate() {
            let at = first + number as u16;
            let more = number + 1 < parts.len();
            let flags = if *writable { WRITE } else { 0 } | if more { NEXT } else { 0 };
            self.describe(at, *address, *length, flags, at + 1);
        }
    }

    pub fn offer(&mut self, head: u16) {
        let at = BASE + RINGS.1 + 4 + 2 * u64::from(self.offered % self.size);
        self.put(at, &head.to_le_bytes());
        self.offered = self.offered.wrapping_add(1);
        self.set_available(self.offered);
    }

    pub fn set_available(&self, index: u16) {
        self.put(BASE + RINGS.1 + 2, &index.to_le_bytes());
    }

    /// Sets the used index at which the driver wants a notification.
    pub fn want(&self, index: u16) {
        self.put(BASE + RINGS.1 + 4 + 2 * u64::from(self.size), &index.to_le_bytes());
    }

    pub fn set_no_interrupt(&self, on: bool) {
        self.put(BASE + RINGS.1, &u16::from(on).to_le_bytes());
    }

    /// The available index at which the device wants a notification.
    pub fn wanted(&self) -> u16 {
        self.get_u16(BASE + RINGS.2 + 4 + 8 * u64::from(self.size))
    }

    pub fn used_flags(&self) -> u16 {
        self.get_u16(BASE + RINGS.2)
    }

    /// The entries used since the last call: head and bytes written.
    pub fn used(&mut self) -> Vec<(u32, u32)> {
        let index = self.get_u16(BASE + RINGS.2 + 2);
        let mut new = Vec::new();
        while self.seen != index {
            let at = BASE + RINGS.2 + 4 + 8 * u64::from(self.seen % self.size);
            let word = |at| u32::from_le_bytes(self.get(at, 4).try_into().expect("four bytes"));
            new.push((word(at), word(at + 4)));
            self.seen = self.seen.wrapping_add(1);
        }
        new
    }
}
