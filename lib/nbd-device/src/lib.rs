//! The kernel's NBD block devices, `/dev/nbd0` and so on: connecting one to a socket, resizing it,
//! disconnecting it, and who uses it.
//!
//! Used by the supervisor of a mapped volume and by `spline nbd map`. Needs root. Must not know:
//! the protocol on the socket.
//!
//! The kernel's habits decide how this is used, and have been the same from Linux 5.10 to 7.3
//! unless a version is named:
//! - A request that was under way when its socket died is sent again when its own timer fires.
//!   [`Device::tune`] makes that half a second instead of 30. A timeout for the server
//!   (`NBD_ATTR_TIMEOUT`) would cut off every server that is merely slow, so there is none.
//! - A device gets a new socket only while it has no living one. Otherwise the kernel closes the
//!   new socket and reports success. So the process at the other end must notice that its socket
//!   was closed, and offer another one.
//! - One socket for each device. With more, the timer above cuts off slow servers too.
//! - From Linux 6.12 on, a new size waits until no request is under way, and blocks everything else
//!   that is done to the device. If its socket dies meanwhile, only a reboot helps.

mod device;
mod netlink;
mod users;

pub use device::{ConnectionInfo, Device};
pub use netlink::{Change, DeviceGeometry, Kernel};
pub use users::{User, sees_all_users, users_of};

use rustix::io::Errno;
use thiserror::Error;

/// What the kernel's names of Spline's devices begin with. The udev rule makes a link of the whole
/// name: `/dev/spline/VOLUME`.
const PREFIX: &str = "spline/";

/// Where `spline nbd map` and supervisors leave files for each other. Only root may write there,
/// because they decide what root runs.
pub const RUN_DIR: &str = "/run/spline-nbd";

/// The name by which the kernel knows the device of a volume.
pub fn backend(volume: &str) -> String {
    format!("{PREFIX}{volume}")
}

/// The volume of a device with this name in the kernel. `None` if it does not belong to Spline.
pub fn volume(backend: &str) -> Option<&str> {
    backend.strip_prefix(PREFIX)
}

/// Why the kernel does not do what was asked.
#[derive(Debug, Error)]
pub enum DeviceError {
    /// The kernel's part is missing.
    #[error("the kernel has no NBD driver loaded: modprobe nbd")]
    NoDriver,
    /// Not root, or a container.
    #[error("only root may do this to the kernel's devices, and not within most containers")]
    NotAllowed,
    /// Somebody else has the device.
    #[error("{0} is in use, choose another device")]
    Busy(Device),
    /// Anything else.
    #[error("can not {what} {device}: {error}")]
    Failed {
        /// What was tried.
        what: &'static str,
        /// The device.
        device: Device,
        /// The kernel's answer.
        error: Errno,
    },
    /// The text names no device.
    #[error("not an NBD device, say for example /dev/nbd0: {0}")]
    NoDevice(String),
}
