//! One module for each command, named as it is typed.

pub mod audit;
pub mod authority;
pub mod backup;
pub mod clone;
pub mod cluster;
pub mod dev;
pub mod export;
pub mod gateway;
pub mod host;
pub mod join;
pub mod libvirt;
pub mod mds;
pub mod nbd;
pub mod schedule;
pub mod snapshot;
pub mod task;
pub mod top;
pub mod vhost;
pub mod volume;
