//! A real guest kernel with volumes as its disks. One file for each aspect.
//!
//! Guests are started by `qemu/run-guest` with a script from [`scripts`]. Without KVM they are
//! emulated and slow, so they write little.

mod block_sizes;
mod command;
mod debian;
mod faults;
mod file_systems;
mod huge_pages;
mod memory;
mod mirrors;
mod moves;
mod nbd_client;
mod nbd_device;
mod nvme;
mod partitioned;
mod rbd;
pub(crate) mod scripts;
mod snapshots;
