//! The calls on the tiers of file systems, and on the data of their files.

use crate::MdsClient;
use crate::error::Result;
use crate::file_systems::FileSystem;
use crate::message_macro::{plain_list, plain_message};
use crate::states::TierMode;
use serde::Serialize;
use spline_rpc::mds as pb;
use spline_types::VolumeName;
use std::time::Duration;
use utoipa::ToSchema;

/// The store to which the cold data of a file system goes.
#[derive(Clone, Debug, Default, Serialize, ToSchema)]
pub struct Tier {
    /// The name of a backup store.
    pub store: String,
    /// Its place there.
    pub folder: String,
    /// `on`, `leaving` (its data comes back), `off` (only dead objects are left) or `in_backup`
    /// (its data stays in the backup from which it was restored).
    #[schema(value_type = String)]
    pub mode: TierMode,
    /// Data is cold after so long.
    pub after_seconds: u64,
    /// A dead object stays, and a backup without cold data is valid, for so long.
    pub keep_seconds: u64,
    /// The file system is a copy of the one that owns the folder, and only reads there.
    pub foreign: bool,
    /// It reads the objects in the backup from which it was restored, which lies in that store.
    pub from_backup: bool,
    /// Missing if the file system has not been open under this leader.
    pub usage: Option<TierUsage>,
    /// What is wrong with its store. Otherwise empty.
    pub obstacle: String,
}

plain_message!(TierUsage {
    hot_bytes: u64,
    cold_bytes: u64,
    stored_bytes: u64,
    dead_bytes: u64,
    objects: u64,
    needed_bytes: u64
});
plain_message!(UnreadableFile { path: String, reason: String });

impl Tier {
    pub(crate) fn of(tier: pb::FileSystemTier, report: Option<pb::TierReport>) -> Self {
        let pb::TierSettings { store, folder, after_seconds, keep_seconds } =
            tier.settings.unwrap_or_default();
        let pb::TierReport { usage, obstacle, .. } = report.unwrap_or_default();
        let (mode, foreign, usage) = (tier.mode.into(), tier.foreign, usage.map(Into::into));
        let from_backup = tier.from_backup;
        Self {
            store,
            folder,
            mode,
            after_seconds,
            keep_seconds,
            foreign,
            from_backup,
            usage,
            obstacle,
        }
    }
}

/// New settings of a tier. What is missing stays as it is.
#[derive(Clone, Debug, Default)]
pub struct TierChange {
    /// Needed only if the cluster has several.
    pub store: Option<String>,
    /// See [`Tier::after_seconds`].
    pub after: Option<Duration>,
    /// See [`Tier::keep_seconds`].
    pub keep: Option<Duration>,
    /// The owner of a foreign folder is gone for good.
    pub take_over: bool,
}

/// What a walk does with each file.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum WalkAction {
    /// Counts it.
    Measure,
    /// Fetches its cold data.
    Warm,
    /// Reads all its data.
    Verify,
}

/// A walk through the files below a path, with its sums so far.
#[derive(Clone, Debug)]
pub struct FileWalk {
    request: pb::WalkFilesRequest,
    /// Only a measurement counts them.
    pub files: u64,
    /// Of their data.
    pub bytes: u64,
    /// The part of it that was only in the store.
    pub cold_bytes: u64,
    /// The files with damaged or archived data.
    pub unreadable: Vec<UnreadableFile>,
}

impl FileWalk {
    /// `name` may be a snapshot, and `path` a file.
    pub fn new(name: &VolumeName, path: &str, action: WalkAction) -> Self {
        let action = match action {
            WalkAction::Measure => "measure",
            WalkAction::Warm => "warm",
            WalkAction::Verify => "verify",
        };
        let (name, path, action) = (name.to_string(), path.to_owned(), action.to_owned());
        let request = pb::WalkFilesRequest { name, path, action, ..Default::default() };
        Self { request, files: 0, bytes: 0, cold_bytes: 0, unreadable: Vec::new() }
    }
}

impl MdsClient {
    /// Begins the tier of a file system, or changes it.
    pub async fn set_tier(&self, name: &VolumeName, change: TierChange) -> Result<FileSystem> {
        let request = pb::SetTierRequest {
            name: name.to_string(),
            off: false,
            store: change.store.unwrap_or_default(),
            after_seconds: change.after.map(|time| time.as_secs()),
            keep_seconds: change.keep.map(|time| time.as_secs()),
            take_over: change.take_over,
        };
        self.ensure(pb::file_systems::SetTier, request).await.map(Into::into)
    }

    /// Has all cold data fetched, in the background. Refused if the volume is too small for it.
    pub async fn turn_tier_off(&self, name: &VolumeName) -> Result<FileSystem> {
        let request =
            pb::SetTierRequest { name: name.to_string(), off: true, ..Default::default() };
        self.ensure(pb::file_systems::SetTier, request).await.map(Into::into)
    }

    /// Makes one step of a walk, which takes a few seconds at most. Returns whether there is more.
    pub async fn advance_walk(&self, walk: &mut FileWalk) -> Result<bool> {
        let step = self.query(pb::file_systems::Walk, walk.request.clone()).await?;

        walk.files += step.files;
        walk.bytes += step.bytes;
        walk.cold_bytes += step.cold_bytes;
        walk.unreadable.extend(plain_list::<UnreadableFile, _>(step.unreadable));
        walk.unreadable.dedup_by(|one, other| one.path == other.path);
        walk.request.cursor = step.cursor;
        Ok(!walk.request.cursor.is_empty())
    }
}
