//! What nebd, `spline-nbds` and `spline` must agree on about an export: the numbers of NBD, the
//! address at which it listens, its status file and its [`record`]. [`nvme`] is the same for
//! `spline-nvme`.
//!
//! Pure. Must not know: sockets, files, volumes.

mod address;
pub mod nbd;
pub mod nvme;
pub mod record;
pub mod status;

pub use address::NbdAddress;
