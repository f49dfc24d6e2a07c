//! Checks that no fault loses, repeats or invents data: clients write numbered blocks, and every
//! read is checked against their history.
//!
//! Called by this crate's tests and by tests/smoke. Knows: the harness, NBD, virtqueues. Must never
//! know: how Spline works.
//!
//! Modules: [`block`] (blocks that name themselves) → [`history`] (the versions that each may have)
//! → [`workload`] (an NBD client with 32 requests in flight), [`guest`] (the same with virtqueues;
//! both run on a [`load_thread`]), [`large_load`] (large writes and discards), [`ownership`] (until
//! when a gateway may answer), [`free_space`] (when a write may be refused). [`schedule`] (random
//! faults), [`failover`] (makes one replica serve all reads), [`broken`] (builds that fail during
//! an upgrade), [`disk`] (damages blocks), [`server_disks`] (swaps, replaces and fills disks).
//! [`allocating_load`] (writes that need new segments) → [`clients`] (of a cluster whose servers
//! change), [`operator`] (drains and maintains). [`timeline`] (when a volume had which content) →
//! [`stamp_load`] (clients of volumes with snapshots). [`tls_cluster`] (a cluster with TLS).
//! [`grey`] (disks, links and hosts that hang or crawl). [`file_client`] (a mount without FUSE) →
//! [`shared_file`]. [`wait`] (for as long as a recovery may take).
//!
//! What tests of several programs start with: [`volume_io`] → [`backup_fixture`]; [`shell`],
//! [`move_fixture`], [`nvme_fixture`] and [`nbds_fixture`].

pub mod allocating_load;
pub mod backup_fixture;
pub mod block;
pub mod broken;
pub mod clients;
pub mod disk;
pub mod failover;
pub mod file_client;
pub mod free_space;
pub mod grey;
pub mod guest;
pub mod history;
mod in_flight;
pub mod large_load;
pub mod load_thread;
pub mod move_fixture;
pub mod nbds_fixture;
pub mod nvme_fixture;
pub mod nvme_load;
pub mod operator;
pub mod ownership;
pub mod schedule;
pub mod server_disks;
pub mod shared_file;
pub mod shell;
pub mod stamp_load;
pub mod timeline;
pub mod tls_cluster;
pub mod volume_io;
pub mod wait;
pub mod workload;

pub use wait::{eventually, retry};
