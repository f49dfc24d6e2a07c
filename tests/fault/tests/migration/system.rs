//! Tests that need loop devices, network namespaces or a guest.

mod files;
mod qemu;
