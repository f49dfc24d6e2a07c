//! The gateway: the process of each host that owns volume sessions and splits requests over the cluster. It may be replaced at any time.
//!
//! Used by `spline-gateway` and by `spline dev`.
//!
//! Knows: links to nebd, sessions, engines, limits of each volume.
//! Must never know: NBD, vhost-user, what is connected to nebd; raft, how chunkservers store data.
//!
//! A link begins in `listener` → `link` → `registry` → `session`. A request on it goes through `link` → `throttle` → `admission` →
//! `session` → [`engine`], and for a volume of the cluster on through `engine/cluster` → `fanout` → `split`. Its answer returns the same
//! way.
//!
//! Besides these, [`config`] holds the settings, `buffer` and `regions` hold the data of requests, `metrics` counts, `service` serves
//! operators, [`upgrade`] replaces the process, and `watchdog` tells systemd that the gateway makes progress.

#![deny(unsafe_code)]

pub mod config;
pub mod engine;
pub mod upgrade;

mod gateway;
mod link;
mod metrics;
mod service;
mod session;

pub use config::{Config, FileIo};
pub use gateway::Gateway;
pub use upgrade::{Launch, Predecessor};
