//! All tests of this program: they need root, and take minutes.

mod chart;
mod claims;
mod failover;
mod groups;
mod objects;
mod replacement;
mod shared;
mod snapshots;
mod storage;
mod tenants;
mod timeline;
