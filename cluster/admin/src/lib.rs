//! The typed client of the metadata servers, for programs that manage a cluster.
//!
//! [`MdsClient`] finds the leader, and repeats only the calls that may be repeated. Each module
//! adds the calls on one subject, and the plain data that they return; generated types stop here.
//! That data is also the JSON of `spline`, so the names of its fields are public.
//!
//! Must never: print, know a command line, or depend on a server.

pub mod activity;
pub mod agent;
pub mod alerts;
pub mod audit;
pub mod backups;
mod client;
pub mod cluster;
pub mod connection;
pub mod disks;
mod error;
pub mod file_systems;
pub mod history;
pub mod hosts;
pub mod join;
pub mod keys;
pub mod logins;
mod message_macro;
pub mod metadata_backup;
pub mod metadata_servers;
pub mod mirrors;
pub mod moves;
pub mod nvme;
pub mod pools;
pub mod salvage;
pub mod scrub;
pub mod snapshots;
pub mod states;
pub mod tasks;
pub mod tenants;
pub mod tiers;
pub mod tokens;
pub mod trash;
pub mod volume_limits;
pub mod volumes;

pub use client::MdsClient;
pub use error::{Error, Result};
