//! What the front ends share whose data comes over a stream socket: NBD and NVMe over TCP.
//!
//! [`socket_reader`] and [`send_queue`] move bytes between sockets and the [`buffer_area`], which
//! holds the data of requests; both use [`vectored_io`]. [`ring_transport`] shows that data to the
//! gateway. Long reads of a file that is in the page cache go through [`splice_pipes`] instead.

pub mod buffer_area;
pub(crate) mod ring_transport;
pub(crate) mod send_queue;
pub mod socket_reader;
pub(crate) mod splice_pipes;
mod vectored_io;
