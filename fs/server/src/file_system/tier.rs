//! The tier of a file system: its cold data, in a store.
//!
//! Two tasks run the [`jobs`] that are due. One moves data: [`reconciling`], [`packing`],
//! [`compaction`] and [`leaving`]. The other does the [`deletion`], so a full store gets room.
//! [`reading`] serves mounts, and [`walks`] serve operators. All share the [`downloads`], and change
//! rows in [`steps`].

mod compaction;
mod deletion;
mod jobs;
mod leaving;
mod packing;
mod reading;
mod reconciling;
mod steps;
mod walks;

pub(super) use jobs::{can_make_room, is_idle, run_deletion, run_moves, status};
pub(super) use reading::{copy_back, read};
pub(super) use walks::walk;
