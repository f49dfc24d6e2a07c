//! `spline-nbds`: NBD over TLS. One process serves one client: it checks the certificate and the
//! access file, then passes bytes between the client and the unix socket of a nebd. An update or a
//! crash touches no other client.
//!
//! Knows: TLS, NBD's handshake and request headers, nebd's status files. Must never know: the
//! gateway, the cluster and its authority.
//!
//! Modules in the order of a client: [`listen`] (only without systemd) → [`session`] → `tls` →
//! `rights`, [`access`] → `options` → `exports` → `nebd` → `relay` → `read_only`. They speak
//! `protocol` over `timed` sockets. [`keys`] makes certificates for `spline`.
#![forbid(unsafe_code)]

pub mod access;
mod exports;
pub mod keys;
pub mod listen;
mod nebd;
mod options;
mod protocol;
mod read_only;
mod relay;
mod rights;
pub mod session;
mod timed;
mod tls;
