//! What carries the bytes of a connection besides TCP: shared memory within a host, and RDMA
//! between hosts.
//!
//! Called by `wire`, which decides when to use them. Must never know: TLS, frames, who a peer is.
//!
//! A [`Channel`] passes messages between two rings of buffers. `credit_flow` makes a byte stream of
//! it, and [`Buffers`] lets tasks wait for that. [`shared_memory`] and [`rdma`] make channels.
//! [`choice`] knows which carriers this process may use now.

mod buffers;
mod channel;
pub mod choice;
mod credit_flow;
pub mod metrics;
pub mod rdma;
pub mod shared_memory;

pub use buffers::{Buffers, Monitor};
pub use channel::{BUFFER_BYTES, BUFFERS, Channel, MESSAGES_MAX, Message};
pub use credit_flow::MessageCounts;

/// Most connections of a process over each of the two carriers. Each has about 1 MiB of buffers.
const CONNECTIONS_MAX: usize = 256;

/// What carries a connection.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Carrier {
    /// It always remains.
    Tcp,
    /// From a client to the chunkservers of its host.
    SharedMemory,
    /// RoCE v2, between hosts.
    Rdma,
}

impl Carrier {
    /// Its name in metrics and in the log.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Tcp => "tcp",
            Self::SharedMemory => "shared_memory",
            Self::Rdma => "rdma",
        }
    }
}

fn too_many() -> std::io::Error {
    std::io::Error::other(format!("the process has {CONNECTIONS_MAX} such connections already"))
}
