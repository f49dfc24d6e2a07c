//! An export waits for a volume that another gateway has, and takes it over.

mod cluster;
mod files;
mod given_up;
mod hook;
mod proxmox;
mod qemu;
mod turns;
