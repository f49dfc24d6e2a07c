//! The device side of a virtio block device's queues: guest memory, split rings, requests, and the
//! record of those in flight.
//!
//! Used by nebd, and by the gateway for the queues that nebd lends it. Must never know: vhost-user,
//! how a request is executed.
//!
//! Modules in the order in which a request meets them: [`queue`] over [`memory`] →
//! [`inflight_record`] → [`request`] → back through [`status_codes`].
//!
//! `guest_cannot_crash_us`: a guest's bytes are parsed here, also in the process that has the
//! host's key. So each word is copied once, then checked, then used, and there is no unsafe code.

#![forbid(unsafe_code)]

#[doc(hidden)]
pub mod driver;
pub mod inflight_record;
pub mod memory;
pub mod queue;
pub mod request;
pub mod status_codes;

pub use spline_link::queue_loan::{QUEUE_SIZE_MAX, QUEUES_MAX};
