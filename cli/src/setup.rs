//! Sets up a host on which Spline is installed: writes its configs and units, and starts services.
//!
//! Called by `init`, `join`, `disk` and `doctor`. Invariant: a command makes all its checks before
//! its first step, and chooses its steps by what it finds on the host. So a refusal changes
//! nothing, and a command that is repeated goes on where it was interrupted. Must not know the
//! calls of the metadata servers.

pub(crate) mod address;
pub(crate) mod block_device;
mod data_search;
pub(crate) mod disks;
pub(crate) mod file_system;
pub(crate) mod mount_unit;
pub(crate) mod services;
pub(crate) mod steps;

pub(crate) use spline_agent::program;
