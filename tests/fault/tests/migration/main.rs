//! An export waits for a volume that another gateway has, and takes it over.

mod cluster;
mod given_up;
mod hook;
mod proxmox;
mod system;
mod turns;
