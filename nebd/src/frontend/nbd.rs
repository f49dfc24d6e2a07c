//! The NBD server: proto.md of NetworkBlockDevice/nbd, fixed newstyle, with its extension for
//! extended headers, without TLS.
//!
//! Started by [`frontend`](super). Modules in the order in which a client's request meets them:
//! [`event_loop`], one thread for all clients → [`connection`] → [`handshake`], then
//! [`transmission`] → [`volume`] → [`ring_transport`], or `event_loop/lent_file.rs` → back through
//! [`reply`] and [`errno`]. [`socket_reader`] and [`send_queue`] move the bytes between sockets and
//! the [`buffer_area`], which holds the data of requests; both use [`vectored_io`]. Long reads of a
//! file that is in the page cache go through [`splice_pipes`] instead. [`memory_budget`] bounds the
//! memory of all clients together. [`long_request`] cuts requests of 4 GiB and more into pieces.
//!
//! Must not know: the cluster. Handshake, transmission and reply are state machines over bytes and
//! touch no socket (`guest_cannot_crash_us`).

mod buffer_area;
pub mod connection;
mod errno;
pub(crate) mod event_loop;
mod handshake;
mod long_request;
pub mod memory_budget;
mod reply;
pub(crate) mod ring_transport;
mod send_queue;
pub mod socket_reader;
mod splice_pipes;
pub mod transmission;
mod vectored_io;
pub mod volume;
