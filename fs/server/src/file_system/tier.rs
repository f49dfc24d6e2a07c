//! The work on the tier of a file system: its cold data, in a store.
//!
//! Two tasks run the [`jobs`] that are due. One moves data: [`reconciling`], [`packing`],
//! [`compaction`] and [`leaving`]. The other does the [`deletion`], so a full store gets room,
//! looks for [`losses`], and runs the [`scrub`]. [`copies`] follow the reads of mounts, and
//! [`walks`] serve operators. All change rows in [`steps`].

mod compaction;
mod copies;
mod deletion;
mod jobs;
mod leaving;
mod losses;
mod packing;
mod reconciling;
mod scrub;
mod steps;
mod walks;

pub(super) use copies::copy_back;
pub(super) use jobs::{DELETION, MOVES, is_idle, run_jobs, status};
pub(super) use walks::walk;
