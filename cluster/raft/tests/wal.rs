//! The write-ahead log through its public interface: against a model with crashes, against damage,
//! against a failing disk.

#[path = "wal/blobs.rs"]
mod blobs;
#[path = "wal/damage.rs"]
mod damage;
#[path = "wal/faults.rs"]
mod faults;
#[path = "wal/invalid_segments.rs"]
mod invalid_segments;
#[path = "wal/layouts.rs"]
mod layouts;
#[path = "wal/model.rs"]
mod model;
#[path = "wal/sim.rs"]
mod sim;
