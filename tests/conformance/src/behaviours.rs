//! What all disks must do, one file for each behaviour.
//!
//! Called by this crate's tests and by tests/smoke. Must never know: the protocol or the engine.

mod data_persists;
mod discarded;
mod flushed;
mod many_in_flight;
mod past_the_end;
mod random;
mod read_only;
mod reported_properties;
mod scattered;
mod several_queues;
mod sizes_and_alignments;
mod zeroed;

use crate::disk_server::Behaviour;

/// All of them, with their names.
pub const BEHAVIOURS: [Behaviour; 12] = [
    ("reported properties", reported_properties::check),
    ("sizes and alignments", sizes_and_alignments::check),
    ("scattered", scattered::check),
    ("many in flight", many_in_flight::check),
    ("several queues", several_queues::check),
    ("flushed", flushed::check),
    ("discarded", discarded::check),
    ("zeroed", zeroed::check),
    ("past the end", past_the_end::check),
    ("read-only", read_only::check),
    ("data persists", data_persists::check),
    ("random", random::check),
];
