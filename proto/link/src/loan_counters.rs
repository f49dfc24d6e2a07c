//! Counts of what nebd has done with a lent file since its last report, for the gateway's metrics
//! and status.
//!
//! Layout (912 bytes): requests in flight u32 | flags u32 | bytes in flight u64. Then for each
//! operation, in the order of [`BlockOp::index`]: bytes of successful requests u64 | nanoseconds of
//! all requests u64 | requests by latency u32 × 20 | failed requests by fault u32 × 8, in the order
//! of [`Fault::place`].

use crate::error::LinkError;
use crate::fields::{put, u32_at, u64_at, zero};
use spline_types::{BlockOp, Fault};
use std::time::Duration;

/// Upper bounds of the latency classes, nanoseconds. A last class counts everything above.
pub const LATENCY_BOUNDS: [u64; 19] = [
    10_000,
    21_544,
    46_415,
    100_000,
    215_443,
    464_158,
    1_000_000,
    2_154_434,
    4_641_588,
    10_000_000,
    21_544_346,
    46_415_888,
    100_000_000,
    215_443_469,
    464_158_883,
    1_000_000_000,
    2_154_434_690,
    4_641_588_833,
    10_000_000_000,
];

/// Counts of latencies.
pub const LATENCIES: usize = LATENCY_BOUNDS.len() + 1;

const HEAD_BYTES: usize = 16;
const OP_BYTES: usize = 16 + 4 * LATENCIES + 4 * Fault::ALL.len();
/// Bytes of all counts.
pub const COUNTS_BYTES: usize = HEAD_BYTES + OP_BYTES * BlockOp::ALL.len();

const FLAG_DAMAGED: u32 = 1;

/// Of one operation.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct OpCounters {
    /// Data of successful requests.
    pub bytes: u64,
    /// Total time of all requests.
    pub nanoseconds: u64,
    /// Requests by latency, see [`LATENCY_BOUNDS`].
    pub latencies: [u32; LATENCIES],
    /// Requests by fault.
    pub faults: [u32; Fault::ALL.len()],
}

/// Of all operations.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct LoanCounters {
    /// Requests under way.
    pub inflight: u32,
    /// Their data, bytes.
    pub inflight_bytes: u64,
    /// A sync has failed. Nobody may write the file before it is opened again.
    pub is_damaged: bool,
    /// In the order of [`BlockOp::index`].
    pub ops: [OpCounters; BlockOp::ALL.len()],
}

impl LoanCounters {
    /// Counts a request for `bytes` of data that has ended.
    pub fn add(&mut self, op: BlockOp, bytes: u64, took: Duration, fault: Option<Fault>) {
        let counts = &mut self.ops[op.index()];
        let nanoseconds = u64::try_from(took.as_nanos()).unwrap_or(u64::MAX);
        counts.nanoseconds = counts.nanoseconds.saturating_add(nanoseconds);
        // The counter may overflow if no gateway asks for years.
        let one_more = |count: &mut u32| *count = count.saturating_add(1);
        one_more(
            &mut counts.latencies[LATENCY_BOUNDS.partition_point(|bound| *bound < nanoseconds)],
        );
        match fault {
            None => counts.bytes = counts.bytes.saturating_add(bytes),
            Some(fault) => one_more(&mut counts.faults[fault.index()]),
        }
    }

    /// Encodes the payload of the frame.
    pub fn encode(&self) -> Vec<u8> {
        let mut bytes = vec![0; COUNTS_BYTES];
        put(&mut bytes, 0, &self.inflight.to_le_bytes());
        put(&mut bytes, 4, &u32::from(self.is_damaged).to_le_bytes());
        put(&mut bytes, 8, &self.inflight_bytes.to_le_bytes());
        for (at, op) in (HEAD_BYTES..).step_by(OP_BYTES).zip(&self.ops) {
            put(&mut bytes, at, &op.bytes.to_le_bytes());
            put(&mut bytes, at + 8, &op.nanoseconds.to_le_bytes());
            for (at, count) in (at + 16..).step_by(4).zip(op.latencies.iter().chain(&op.faults)) {
                put(&mut bytes, at, &count.to_le_bytes());
            }
        }
        bytes
    }

    /// Decodes a payload.
    ///
    /// # Errors
    /// If it has the wrong length, or an unknown flag.
    pub fn decode(bytes: &[u8]) -> Result<Self, LinkError> {
        if bytes.len() != COUNTS_BYTES {
            return Err(LinkError::Mismatch { field: "counts", value: bytes.len() as u64 });
        }
        let flags = u32_at(bytes, 4);
        zero("flags", u64::from(flags & !FLAG_DAMAGED))?;
        let op = |place: usize| {
            let at = HEAD_BYTES + place * OP_BYTES;
            OpCounters {
                bytes: u64_at(bytes, at),
                nanoseconds: u64_at(bytes, at + 8),
                latencies: std::array::from_fn(|index| u32_at(bytes, at + 16 + 4 * index)),
                faults: std::array::from_fn(|index| {
                    u32_at(bytes, at + 16 + 4 * (LATENCIES + index))
                }),
            }
        };
        Ok(Self {
            inflight: u32_at(bytes, 0),
            inflight_bytes: u64_at(bytes, 8),
            is_damaged: flags & FLAG_DAMAGED != 0,
            ops: std::array::from_fn(op),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn golden_counts_v5() {
        let mut counts = LoanCounters {
            inflight: 3,
            inflight_bytes: 4096,
            is_damaged: true,
            ..LoanCounters::default()
        };
        counts.add(BlockOp::Read, 512, Duration::from_nanos(10_000), None);
        counts.add(BlockOp::Read, 512, Duration::from_secs(11), Some(Fault::Internal));
        let bytes = counts.encode();
        assert_eq!(LoanCounters::decode(&bytes), Ok(counts));
        assert_eq!(bytes.len(), 912);
        assert_eq!(bytes[..16], [3, 0, 0, 0, 1, 0, 0, 0, 0, 16, 0, 0, 0, 0, 0, 0]);
        let set: Vec<_> =
            bytes.iter().enumerate().skip(16).filter(|(_, byte)| **byte != 0).collect();
        let nanoseconds = 11_000_010_000_u64.to_le_bytes();
        let expected: Vec<_> = [(17, &2)]
            .into_iter()
            .chain((24..).zip(&nanoseconds).filter(|(_, byte)| **byte != 0))
            // The shortest latency, the longest, the last fault.
            .chain([(32, &1), (32 + 4 * 19, &1), (112 + 4 * 7, &1)])
            .collect();
        assert_eq!(set, expected);
    }

    #[test]
    fn what_is_no_counts_is_refused() {
        let mut bytes = LoanCounters::default().encode();
        assert!(LoanCounters::decode(&bytes[1..]).is_err());
        bytes[4] = 2;
        assert!(LoanCounters::decode(&bytes).is_err());
    }
}
