//! What all processes have in common: they read a config, write logs, serve metrics, report that
//! they are ready, and stop on a signal.
//!
//! Called by the `main.rs` of each process. It has no async runtime, so that nebd can use it.
//!
//! Knows: TOML, clap, tracing, OpenMetrics text, signals, and systemd's protocols for services.
//! Must never know: what the process does, the cluster, any wire format.
//!
//! Modules in the order in which a start uses them: [`environment`] → [`flags`] → [`config`] →
//! [`logs`] → [`open_files`] → [`activation`] → [`unix_listener`] → [`metrics`] → [`ready`] →
//! [`watchdog`] → [`signals`]. A process that replaces another one uses
//! [`standard_streams`]. [`shortage`] explains errors of the system, [`memory`] configures the
//! allocator, [`text`] decodes the files that people type.

#![deny(unsafe_code)]

pub mod activation;
pub mod config;
pub mod environment;
pub mod flags;
pub mod logs;
pub mod memory;
pub mod metrics;
pub mod open_files;
pub mod ready;
pub mod shortage;
pub mod signals;
pub mod standard_streams;
pub mod text;
pub mod unix_listener;
pub mod watchdog;

pub use flags::CommonFlags;

/// The version that every process reports: that of the workspace.
pub const VERSION: &str = env!("CARGO_PKG_VERSION");
