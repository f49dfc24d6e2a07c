//! A target of NVMe over TCP: the NVM Express base specification 1.3 with asymmetric namespace
//! access (ANA), NVMe over Fabrics, and the TCP transport, without TLS.
//!
//! A portal, `spline-nvme`, starts one process with the [`listener`], and one with a [`subsystem`]
//! for each export. A command passes [`connection`] ([`pdu`], [`command`]) → `queues` → either
//! `controller` (with `pages`), or `namespace` → the link. A host with a secret passes
//! `authentication` first. Must not know: the cluster, which portal should serve.

mod authentication;
pub mod command;
pub mod connection;
mod controller;
pub mod listener;
mod namespace;
mod pages;
pub mod pdu;
mod portal_channel;
mod queues;
pub mod subsystem;
