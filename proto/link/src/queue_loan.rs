//! A virtqueue that nebd lends to the gateway, which then fetches and answers its requests itself.
//!
//! The gateway says `QueuesWanted` if the ring shows that nebd lends queues. nebd sends `LendQueue`
//! for a queue without open requests. The loan ends with `QueueReturned`, or with the link's
//! stream, and never by a timeout (`queue_has_one_owner`). nebd then recovers the queue from its
//! in-flight record. It sends the open requests through the ring, each with its [`ChainId`], so
//! that the gateway can join it to the original instead of executing it again.
//!
//! Layout: queue u16 | descriptors u16 | descriptors of the record u16 | flags u16 (1:
//! writethrough) | virtio features u64 | guest addresses of descriptor table, available ring and
//! used ring, u64 each | offset of the queue's part in the record's file u64. Then for each region
//! of the guest: its number on this link u32 | 0 u32 | guest address u64. The descriptors of the
//! record, the kick and the call travel with the frame.

use crate::error::LinkError;
use crate::fields::{put, u16_at, u32_at, u64_at, within, zero};
use spline_types::RequestId;

/// Descriptors that travel with a loan.
pub const QUEUE_FDS: usize = 3;
/// Most queues of a device. More would not make one disk faster.
pub const QUEUES_MAX: u16 = 16;
/// Most descriptors of one queue, the maximum that QEMU offers.
pub const QUEUE_SIZE_MAX: u16 = 1024;
/// Most regions of one guest, the same as in Linux's vhost (VHOST_USER_GET_MAX_MEM_SLOTS).
pub const GUEST_REGIONS_MAX: usize = 509;
/// Longest encoding.
pub const LOAN_BYTES_MAX: usize = FIXED_BYTES + GUEST_REGIONS_MAX * REGION_BYTES;

const FIXED_BYTES: usize = 48;
const REGION_BYTES: usize = 16;
const FLAG_WRITETHROUGH: u16 = 1;

/// Where a region that nebd has shared lies for the guest.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct GuestRegion {
    /// Its number on the link.
    pub number: u32,
    /// Its first address.
    pub guest_address: u64,
}

/// The guest addresses of a queue's parts.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct RingAddresses {
    /// The descriptor table.
    pub descriptors: u64,
    /// The available ring.
    pub available: u64,
    /// The used ring.
    pub used: u64,
}

/// The payload of `LendQueue`.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct QueueLoan {
    /// The queue's number.
    pub queue: u16,
    /// Its descriptors, a power of two.
    pub size: u16,
    /// The descriptors for which its record has entries.
    pub record_size: u16,
    /// The driver does not flush, so writes must be durable when they are answered.
    pub writethrough: bool,
    /// The virtio features that concern the rings.
    pub features: u64,
    /// Where the rings are.
    pub rings: RingAddresses,
    /// Where the queue's part of the record begins in its file, bytes.
    pub record_offset: u64,
    /// All memory of the guest, by address.
    pub regions: Vec<GuestRegion>,
}

impl QueueLoan {
    /// Encodes the payload.
    pub fn encode(&self) -> Vec<u8> {
        let mut bytes = vec![0; FIXED_BYTES + self.regions.len() * REGION_BYTES];
        let flags = if self.writethrough { FLAG_WRITETHROUGH } else { 0 };
        for (at, field) in (0..).step_by(2).zip([self.queue, self.size, self.record_size, flags]) {
            put(&mut bytes, at, &field.to_le_bytes());
        }

        let RingAddresses { descriptors, available, used } = self.rings;
        let fields = [self.features, descriptors, available, used, self.record_offset];
        for (at, field) in (8..).step_by(8).zip(fields) {
            put(&mut bytes, at, &field.to_le_bytes());
        }
        for (at, region) in (FIXED_BYTES..).step_by(REGION_BYTES).zip(&self.regions) {
            put(&mut bytes, at, &region.number.to_le_bytes());
            put(&mut bytes, at + 8, &region.guest_address.to_le_bytes());
        }
        bytes
    }

    /// Decodes a payload.
    ///
    /// # Errors
    /// If its length, a number or a size is impossible.
    pub fn decode(bytes: &[u8]) -> Result<Self, LinkError> {
        let length = bytes.len();
        if !(FIXED_BYTES..=LOAN_BYTES_MAX).contains(&length) || !length.is_multiple_of(REGION_BYTES)
        {
            return Err(LinkError::Mismatch { field: "queue_loan", value: length as u64 });
        }

        let [queue, size, record_size, flags] = [0, 2, 4, 6].map(|at| u16_at(bytes, at));
        within("queue", queue.into(), u64::from(QUEUES_MAX) - 1)?;
        within("record_size", record_size.into(), QUEUE_SIZE_MAX.into())?;
        zero("flags", (flags & !FLAG_WRITETHROUGH).into())?;
        if !size.is_power_of_two() || size > record_size {
            return Err(LinkError::Mismatch { field: "queue_size", value: size.into() });
        }

        let region = |bytes: &[u8]| {
            zero("reserved", u32_at(bytes, 4).into())?;
            Ok(GuestRegion { number: u32_at(bytes, 0), guest_address: u64_at(bytes, 8) })
        };
        let regions = bytes[FIXED_BYTES..].chunks(REGION_BYTES).map(region);
        let [features, descriptors, available, used, record_offset] =
            [8, 16, 24, 32, 40].map(|at| u64_at(bytes, at));
        Ok(Self {
            queue,
            size,
            record_size,
            writethrough: flags & FLAG_WRITETHROUGH != 0,
            features,
            rings: RingAddresses { descriptors, available, used },
            record_offset,
            regions: regions.collect::<Result<_, LinkError>>()?,
        })
    }
}

/// A chain of a queue. It travels as the client of a request's id, which a build without loans
/// takes for any client.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct ChainId {
    /// Its queue.
    pub queue: u16,
    /// Its first descriptor.
    pub head: u16,
}

impl ChainId {
    /// Above the clients of NBD and NVMe.
    const FIRST_CLIENT: u16 = 1 << 15;

    /// The client of a request that repeats this chain.
    pub const fn client(self) -> u16 {
        Self::FIRST_CLIENT + self.queue * QUEUE_SIZE_MAX + self.head
    }

    /// The chain that a request repeats, if any.
    pub fn of(request: RequestId) -> Option<Self> {
        let number = request.client().checked_sub(Self::FIRST_CLIENT)?;
        Some(Self { queue: number / QUEUE_SIZE_MAX, head: number % QUEUE_SIZE_MAX })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Header, Message};

    fn loan() -> QueueLoan {
        QueueLoan {
            queue: 2,
            size: 128,
            record_size: 256,
            writethrough: true,
            features: 3 << 28,
            rings: RingAddresses { descriptors: 0x1000, available: 0x2000, used: 0x3000 },
            record_offset: 0x40,
            regions: vec![GuestRegion { number: 7, guest_address: 1 << 32 }],
        }
    }

    #[test]
    fn golden_loan() {
        let words: [u64; 8] =
            [0x0001_0100_0080_0002, 3 << 28, 0x1000, 0x2000, 0x3000, 0x40, 7, 1 << 32];
        let bytes = words.map(u64::to_le_bytes).concat();
        assert_eq!(loan().encode(), bytes);
        assert_eq!(QueueLoan::decode(&bytes), Ok(loan()));
    }

    #[test]
    fn golden_frames() {
        for (header, kind, [request, length, payload]) in [
            (Header::bare(Message::QueuesWanted), 12, [0, 0, 0]),
            (Header { message: Message::LendQueue, payload: 64 }, 13, [0, 0, 64]),
            (Header::bare(Message::RecallQueue { queue: 3 }), 14, [3, 0, 0]),
            (Header::bare(Message::QueueReturned { queue: 3, kept: 9 }), 15, [3, 9, 0]),
        ] {
            let words: [u64; 6] = [kind << 32 | 0x464c_5053, request, 0, length, payload, 0];
            assert_eq!(header.encode()[..], words.map(u64::to_le_bytes).concat());
            assert_eq!(Header::decode(&header.encode()), Ok(header));
        }
    }

    #[test]
    fn impossible_loans_are_refused() {
        let wrong = [
            QueueLoan { queue: QUEUES_MAX, ..loan() },
            QueueLoan { size: 0, ..loan() },
            QueueLoan { size: 96, ..loan() },
            QueueLoan { size: 512, ..loan() },
            QueueLoan { size: 2048, record_size: 2048, ..loan() },
            QueueLoan { regions: loan().regions.repeat(GUEST_REGIONS_MAX + 1), ..loan() },
        ];
        for loan in wrong {
            assert!(QueueLoan::decode(&loan.encode()).is_err(), "{loan:?}");
        }
        assert!(QueueLoan::decode(&loan().encode()[1..]).is_err());
    }

    #[test]
    fn a_request_names_its_chain_or_none() {
        for (queue, head) in [(0, 0), (QUEUES_MAX - 1, QUEUE_SIZE_MAX - 1)] {
            let chain = ChainId { queue, head };
            assert_eq!(ChainId::of(RequestId::of_client(chain.client(), 5)), Some(chain));
        }
        assert_eq!(ChainId::of(RequestId::of_client(1023, 5)), None);
    }
}
