//! What the leading metadata server does, and the state that it keeps in memory for that.

pub mod address_book;
pub mod audit;
pub mod background;
pub mod chunkservers;
pub mod context;
pub mod health;
pub mod hosts;
pub mod leadership;
pub mod recovery;
pub mod session;
pub mod snapshot;
pub mod soft_state;
pub mod tasks;
pub mod trust_plan;
pub mod volume;

use std::time::Duration;

/// Interval at which the schedulers run.
pub(crate) const TICK: Duration = Duration::from_millis(500);
