//! Why the device refuses a message.

use spline_virtqueue::inflight_record::InflightError;
use spline_virtqueue::memory::{MapError, MemoryError, OutsideMemory};
use thiserror::Error;

/// Why the device refused a message, which then changed nothing.
#[derive(Debug, Error)]
pub enum Refusal {
    /// A queue that does not exist.
    #[error("no such queue: queue={queue} queues={queues}")]
    Queue {
        /// Which.
        queue: u32,
        /// How many queues there are.
        queues: u16,
    },
    /// Something that must not change while queues are running.
    #[error("queue is served and must be stopped first: setting={0}")]
    Serving(&'static str),
    /// Something else must be set first.
    #[error("message is too early: missing={0}")]
    Early(&'static str),
    /// Features that were not offered.
    #[error("features were not offered: features={0:#x}")]
    Features(u64),
    /// Protocol features that were not offered.
    #[error("protocol features were not offered: features={0:#x}")]
    ProtocolFeatures(u64),
    /// A message for which the front-end did not accept the protocol feature.
    #[error("protocol feature was not negotiated: features={0:#x}")]
    NotNegotiated(u64),
    /// An invalid queue size.
    #[error("queue size must be a power of two up to the limit: size={size} limit={limit}")]
    Size {
        /// The requested size.
        size: u32,
        /// What is allowed.
        limit: u16,
    },
    /// An index that no ring has.
    #[error("index is too large: index={0}")]
    Base(u32),
    /// Memory that cannot be used.
    #[error(transparent)]
    Memory(#[from] MemoryError),
    /// Rings that are not in the memory.
    #[error("ring: {0}")]
    Ring(#[from] OutsideMemory),
    /// A dirty log that cannot be mapped.
    #[error("dirty log: {0}")]
    Log(MapError),
    /// A dirty log that is too small.
    #[error("dirty log does not cover the guest's memory: memory_end={0:#x}")]
    LogSize(u64),
    /// Memory for the in-flight record that cannot be used.
    #[error(transparent)]
    Inflight(#[from] InflightError),
    /// Memory for the in-flight record without room for a queue.
    #[error("in-flight record has no room for the queue: queue={queue} size={size}")]
    InflightShape {
        /// Which queue.
        queue: u16,
        /// Its descriptors.
        size: u16,
    },
    /// The config space is read-only.
    #[error("config space cannot be written")]
    Config,
}
