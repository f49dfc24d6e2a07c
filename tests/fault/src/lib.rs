//! Checks that no fault loses, repeats or invents data: clients write numbered blocks, and every
//! read is checked against their history.
//!
//! Called by this crate's tests. Knows: the harness, NBD, virtqueues. Must never know: how Spline
//! works.
//!
//! Modules: [`block`] (blocks that name themselves) → [`history`] (the versions that each may have)
//! → [`workload`] (an NBD client with 32 requests in flight), [`guest`] (the same with virtqueues),
//! [`large`] (large writes and discards), [`tenure`] (until when a gateway may answer), [`room`]
//! (when a write may be refused). [`schedule`] (random faults), [`failover`] (makes one replica
//! serve all reads), [`broken`] (builds that fail during an upgrade), [`disk`] (damages blocks),
//! [`bays`] (swaps, replaces and fills disks). [`spread`] (writes that need new segments) →
//! [`clients`] (of a cluster whose servers change), [`operator`] (drains and maintains).
//! [`timeline`] (when a volume had which content) → [`stamps`] (clients of volumes with snapshots).
//! [`certified`] (a cluster with TLS). [`grey`] (disks, links and hosts that hang or crawl).

pub mod bays;
pub mod block;
pub mod broken;
pub mod certified;
pub mod clients;
pub mod disk;
pub mod failover;
pub mod grey;
pub mod guest;
pub mod history;
mod in_flight;
pub mod large;
pub mod load_thread;
pub mod operator;
pub mod room;
pub mod schedule;
pub mod spread;
pub mod stamps;
pub mod tenure;
pub mod timeline;
pub mod workload;
