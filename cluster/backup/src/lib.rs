//! Backups of volumes in S3 or in a directory. Everything starts at [`Store`];
//! `docs/reference/backup-format.md` has the layout and the rules.
//!
//! Whatever has a manifest, and is pinned or not deleted, reads as its snapshot did
//! (`backup_restores`). That holds without locks, if any number of calls run at once in any number
//! of processes, and if each stops anywhere. So dropping a future cancels its call.
//!
//! A store may also have a [`TierFolder`] with the cold data of a file system. A backup copies the
//! objects that its snapshot needs, and [`Store::of_backup`] shows them as a tier again.
//!
//! Used by the worker and the file server. Must never know: clusters, tasks, or where a [`Source`]
//! gets its data.

mod archived_objects;
mod catalog;
mod cold_reader;
mod cold_table;
mod deletion;
mod error;
mod family_folder;
mod format;
mod incremental_plan;
mod known_stores;
mod live_backups;
mod metrics;
mod object_folder;
mod object_keys;
mod progress;
mod read_cache;
mod read_only;
mod reader;
mod referenced_objects;
mod scrub_mark;
mod store;
mod store_location;
mod store_marker;
mod store_probe;
mod sweep;
#[cfg(test)]
mod tests;
mod tier_folder;
mod tier_format;
mod upload;
mod verify;

pub use catalog::{Info, ListedBackup};
pub use cold_table::ColdObject;
pub use deletion::DeletionReport;
pub use error::{Error, Result};
pub use format::{ColdLabel, Label, TierLabel};
pub use known_stores::{KeyTable, StoreSpec, Stores};
pub use metrics::Metrics;
pub use object_folder::{ColdFindings, NeededObject, ObjectFolder};
pub use object_keys::{BackupId, BackupRef, Family};
pub use progress::Progress;
pub use read_cache::Cache;
pub use reader::Reader;
pub use referenced_objects::DependentBackup;
pub use scrub_mark::ScrubMark;
pub use store::Store;
pub use store_location::{Keys, Location};
pub use store_marker::Marker;
pub use store_probe::ProbeReport;
pub use sweep::SweepReport;
pub use tier_folder::{DeletedTier, Ownership, TierFolder, Urgency};
pub use tier_format::{FRAME_BYTES, SHARDS, TIER_VERSION, TierObject, TierOwner, TierSecret};
pub use upload::{ColdData, Job, Outcome, Source};
pub use verify::VerifyReport;
