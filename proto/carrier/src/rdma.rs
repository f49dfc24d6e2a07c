//! A channel between two hosts: a reliable queue pair of RoCE v2.
//!
//! Each side [`open`]s an endpoint, tells its address to the other by TCP, and connects it.

mod driver_thread;
mod verbs_channel;

use crate::Channel;
use futures_util::future::BoxFuture;
use std::io;
use std::net::IpAddr;
use std::sync::OnceLock;

/// What the peer must know of an endpoint. With verbs, little-endian: number of the pair u32 |
/// first sequence number u32 | size of packets u8.
pub type Address = [u8; 9];

/// One side of a channel that is not connected yet.
pub trait Endpoint: Send {
    /// What the peer must be told.
    fn address(&self) -> Address;

    /// Connects it to the endpoint `theirs` on the host `peer`. Nothing is sent yet.
    fn connect(
        self: Box<Self>,
        peer: IpAddr,
        theirs: Address,
    ) -> BoxFuture<'static, io::Result<Box<dyn Channel>>>;
}

/// Makes an endpoint at an address of this host.
pub type Open = fn(IpAddr) -> BoxFuture<'static, io::Result<Box<dyn Endpoint>>>;

static OPEN: OnceLock<Open> = OnceLock::new();

/// Takes the place of libibverbs in this process, for the simulation and for tests. Only the first
/// call counts.
pub fn simulate(open: Open) {
    OPEN.get_or_init(|| open);
}

/// Makes an endpoint on the device that has the address `here`.
///
/// # Errors
/// Why RDMA can not be used there, with the remedy.
pub async fn open(here: IpAddr) -> io::Result<Box<dyn Endpoint>> {
    OPEN.get().copied().unwrap_or(verbs_channel::open)(here).await
}
