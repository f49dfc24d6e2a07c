//! The NBD server: proto.md of NetworkBlockDevice/nbd, fixed newstyle, with its extension for
//! extended headers, without TLS.
//!
//! Started by [`frontend`](super). Modules in the order in which a client's request meets them:
//! [`event_loop`], one thread for all clients → [`connection`] → [`handshake`], then
//! [`transmission`] → [`volume`] → the link's ring, or `event_loop/lent_file.rs` → back through
//! [`reply`] and [`errno`]. [`stream`](super::stream) moves the data. [`memory_budget`] bounds the
//! memory of all clients together. [`long_request`] cuts requests of 4 GiB and more into pieces.
//!
//! Must not know: the cluster. Handshake, transmission and reply are state machines over bytes and
//! touch no socket (`guest_cannot_crash_us`).

pub mod connection;
mod errno;
pub(crate) mod event_loop;
mod handshake;
mod long_request;
pub mod memory_budget;
mod reply;
pub mod transmission;
pub mod volume;
