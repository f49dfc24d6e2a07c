//! Reliable queue pairs of RoCE v2, through libibverbs. The library is loaded at run time, so a
//! host without it runs all programs.
//!
//! Called by `spline-carrier`. Must never know: what is sent, credits, threads. A pair only sends
//! and receives. Neither it nor its memory has any right for a peer.

mod device;
mod ffi;
mod queue_pair;

pub use queue_pair::{Address, Completion, QueuePair, Shape};

use std::io;
use std::net::IpAddr;

/// Why a pair can not be made, or has failed.
#[derive(Debug, thiserror::Error)]
pub enum VerbsError {
    /// The library is missing, or too old.
    #[error("libibverbs can not be loaded, install libibverbs1 and ibverbs-providers: error={0}")]
    NotLoaded(String),
    /// No device can be opened.
    #[error(
        "there is no RDMA device; load its driver, install ibverbs-providers, and restart the \
         service so that it sees /dev/infiniband"
    )]
    NoDevice,
    /// No device is on the interface that TCP uses.
    #[error("no active RDMA device has the RoCE v2 address {0}, see: rdma link")]
    NoAddress(IpAddr),
    /// The buffers can not be locked.
    #[error("memory can not be registered, raise the limit of locked memory: error={0}")]
    NoMemory(io::Error),
    /// Any other call has failed.
    #[error("{call} has failed: error={error}")]
    Call {
        /// Its name.
        call: &'static str,
        /// What it has returned.
        error: io::Error,
    },
    /// A request has ended with an error, and so has the pair.
    #[error("the queue pair has failed, check that the switches pass RoCE: status={0}")]
    Completion(String),
}
