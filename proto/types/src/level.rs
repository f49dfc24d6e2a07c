//! The cluster's level, which decides in which version each format is written.
//!
//! A build knows its own level and older ones. It reads the formats of all, and writes those of the
//! cluster's level. An operator raises the cluster's level once every process knows the next one.
//! Until then, each process can return to the previous build.
//!
//! Used by all code that writes a format for other processes or for later builds. Must never know:
//! what a format looks like.

use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};

/// A level of the cluster.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default)]
pub struct Level(u32);

impl Level {
    /// The first level. Gateways need not identify themselves.
    pub const FIRST: Self = Self(0);
    /// Every process identifies itself.
    pub const NAMED: Self = Self(1);
    /// There may be several metadata servers, and replicas move for other reasons than a loss.
    pub const MANAGED: Self = Self(2);
    /// Volumes have eras: there may be snapshots, clones and backups.
    pub const SNAPSHOTS: Self = Self(3);
    /// Workers have a role of their own, and stores and schedules have more settings.
    pub const WORKERS: Self = Self(4);
    /// There are pools, quotas, labels and a trash.
    pub const POOLS: Self = Self(5);
    /// Copysets without a quorum can be salvaged, and chunkservers can be banned.
    pub const SALVAGE: Self = Self(6);
    /// Small writes after a snapshot are redirected, and changes are known by block.
    pub const REDIRECTS: Self = Self::SALVAGE;
    /// A volume may be a shared file system.
    pub const FILE_SYSTEMS: Self = Self::SALVAGE;
    /// Volumes and hosts may belong to tenants, and NVMe hosts may have secrets.
    pub const TENANTS: Self = Self::SALVAGE;
    /// Volumes may be mirrored to another site.
    pub const MIRRORS: Self = Self::SALVAGE;
    /// Writes say for whom they take space, and a transfer sends each slot once.
    pub const SPACE: Self = Self(7);
    /// A directory with files may get or lose a quota.
    pub const QUOTA_COUNTING: Self = Self::SPACE;
    /// A file may be created without a name.
    pub const UNNAMED_FILES: Self = Self::SPACE;
    /// The file handles of a new mount have a generation. An older client would report 0 instead,
    /// and the kernel would then fail the mount's open files.
    pub const HANDLE_GENERATIONS: Self = Self::SPACE;
    /// The answer to a mount's change may overtake that to an earlier one.
    pub const OVERTAKING: Self = Self::SPACE;
    /// A mirror cuts a file system without its server. An older leader would then give that server
    /// new segments in its old era, and no round would send what it writes there.
    pub const UNSERVED_CUTS: Self = Self::SPACE;
    /// A store in a directory may get a new path.
    pub const STORE_PATHS: Self = Self::SPACE;
    /// A scrub compares replicas by XXH3.
    pub const SEEDED_HASHES: Self = Self::SPACE;
    /// A copyset's second follower gets small entries in batches.
    pub const DEFERRED_APPENDS: Self = Self::SPACE;
    /// The entries of a healthy copyset pass by openraft's core.
    pub const DIRECT_APPENDS: Self = Self::SPACE;
    /// The metadata has mutes, webhooks, a login provider, group schedules, and the time of each
    /// volume's last backup. A restore may keep the evidence for a salvage.
    pub const OPERATIONS: Self = Self::SPACE;
    /// Cold blocks may lie in stripes.
    pub const CODING: Self = Self::SPACE;
    /// Shared memory and RDMA may carry connections.
    pub const CARRIERS: Self = Self::SPACE;
    /// Blocks and log records have checksums that are seeded with their address.
    pub const SEEDED_CHECKSUMS: Self = Self(8);
    /// A scrub repairs a replica that differs from the majority, and peers send doubtful blocks.
    pub const MAJORITY_REPAIR: Self = Self::SEEDED_CHECKSUMS;
    /// Stripes are read, repaired and rebuilt block by block.
    pub const BLOCK_REPAIR: Self = Self::SEEDED_CHECKSUMS;
    /// An NVMe export remembers the hosts that it has denied.
    pub const DENIED_HOSTS: Self = Self::SEEDED_CHECKSUMS;
    /// A mount's direct read names the log position that its replica must have applied.
    pub const READ_POSITIONS: Self = Self::SEEDED_CHECKSUMS;
    /// The secrets in a catalogue are sealed.
    pub const SEALED_CATALOGUES: Self = Self::SEEDED_CHECKSUMS;
    /// Restored metadata keeps its trash, and takes no volume that it finds for plain.
    pub const NEWEST_RESTORES: Self = Self::SEEDED_CHECKSUMS;
    /// The plain volumes of a tenant with a key are encrypted before a guest opens them.
    pub const TENANT_ENCRYPTION: Self = Self::SEEDED_CHECKSUMS;
    /// Tokens may have the role `scraper`.
    pub const SCRAPER_TOKENS: Self = Self::SEEDED_CHECKSUMS;
    /// A volume is marked while a restore in place or a diff overwrites it.
    pub const OVERWRITES: Self = Self::SEEDED_CHECKSUMS;
    /// Backup stores and tiers are read in turn, and a volume's last backup follows its stores.
    pub const STORE_SCRUBS: Self = Self::SEEDED_CHECKSUMS;
    /// Schedules, and what they make, say who has set them. The narrowest group wins, and a backup
    /// has the labels of its volume.
    pub const SCHEDULE_MAKERS: Self = Self::SEEDED_CHECKSUMS;
    /// This build's own.
    const OWN: Self = Self::SEEDED_CHECKSUMS;

    /// From its number.
    pub const fn new(raw: u32) -> Self {
        Self(raw)
    }

    /// Its number, for encoders and displays.
    pub const fn get(self) -> u32 {
        self.0
    }

    /// The newest level that this build knows.
    pub fn newest() -> Self {
        Self(Self::OWN.0 + u32::from(is_next_build()))
    }

    /// The oldest level that this build knows. Data of older levels is read, and written again in
    /// this one.
    pub fn oldest() -> Self {
        Self(u32::from(is_next_build()))
    }

    /// Checks that this build is new enough for a cluster of this level.
    ///
    /// # Errors
    /// If it is not; the text says what to do.
    pub fn ensure_known(self) -> Result<(), String> {
        let (oldest, newest) = (Self::oldest(), Self::newest());
        if self <= newest {
            Ok(())
        } else {
            Err(format!(
                "the cluster's level is newer than this build, install the build that the other \
                 servers run: level={self} known={oldest}-{newest}"
            ))
        }
    }

    /// Checks that a build whose newest level is this one can take part in a cluster of level
    /// `cluster`.
    ///
    /// # Errors
    /// If it can not; the text says what to do.
    pub fn ensure_enough_for(self, cluster: Self) -> Result<(), String> {
        if self >= cluster {
            Ok(())
        } else {
            Err(format!(
                "the caller's build is too old for the cluster, install the build that the other \
                 servers run on its host: level={cluster} known={self}"
            ))
        }
    }
}

impl fmt::Display for Level {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// Whether this process plays the next build, so that tests can upgrade to it. Such a process knows
/// one more level, and one more version of each format, which differs only in its number. Optimised
/// builds never do this.
fn is_next_build() -> bool {
    #[cfg(debug_assertions)]
    {
        static IS_NEXT: std::sync::LazyLock<bool> =
            std::sync::LazyLock::new(|| std::env::var_os("SPLINE_NEXT_BUILD").is_some());
        *IS_NEXT
    }
    #[cfg(not(debug_assertions))]
    false
}

/// The cluster's level, as far as this process has heard. Clones share it. It never falls.
#[derive(Clone, Debug)]
pub struct ClusterLevel(Arc<AtomicU32>);

impl ClusterLevel {
    /// Starts at `level`.
    pub fn new(level: Level) -> Self {
        Self(Arc::new(AtomicU32::new(level.0)))
    }

    /// The current level.
    pub fn get(&self) -> Level {
        Level(self.0.load(Ordering::Acquire))
    }

    /// Raises the level to `level`, unless it is already higher.
    pub fn raise(&self, level: Level) {
        self.0.fetch_max(level.0, Ordering::AcqRel);
    }
}

impl Default for ClusterLevel {
    fn default() -> Self {
        Self::new(Level::FIRST)
    }
}

/// The versions of a format, newest first, each with the first level at which it is written. All of
/// them can be read.
#[derive(Clone, Copy)]
pub struct Versions(&'static [(u32, Level)]);

impl Versions {
    /// The list must not be empty.
    pub const fn new(newest_first: &'static [(u32, Level)]) -> Self {
        assert!(!newest_first.is_empty(), "a format has a version");
        Self(newest_first)
    }

    /// The version to write at `level`. For a level older than this build knows, that is the
    /// version of the oldest level that it knows.
    pub fn at(&self, level: Level) -> u32 {
        if is_next_build() && level > Level::OWN {
            return self.0[0].0 + 1;
        }
        let level = level.max(Level::oldest());
        let written = self.0.iter().find(|(_, since)| *since <= level);
        written.unwrap_or(&self.0[self.0.len() - 1]).0
    }

    /// The version whose rules apply to data of version `found`. `None` if only a newer build can
    /// read it.
    pub fn read(&self, found: u32) -> Option<u32> {
        let newest = self.0[0].0;
        let found = if is_next_build() && found == newest + 1 { newest } else { found };
        self.0.iter().map(|(version, _)| *version).find(|version| *version == found)
    }
}

impl fmt::Debug for Versions {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_list().entries(self.0.iter().map(|(version, _)| version)).finish()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const VERSIONS: Versions =
        Versions::new(&[(4, Level::NAMED), (3, Level::FIRST), (2, Level::FIRST)]);

    #[test]
    fn the_version_of_the_level_is_written_and_all_are_read() {
        assert_eq!((VERSIONS.at(Level::FIRST), VERSIONS.at(Level::NAMED)), (3, 4));
        assert_eq!(
            VERSIONS.at(Level::new(2)),
            4,
            "no build writes a version that it does not know"
        );
        assert_eq!(
            [1, 2, 3, 4, 5].map(|found| VERSIONS.read(found)),
            [None, Some(2), Some(3), Some(4), None]
        );
        assert_eq!(format!("{VERSIONS:?}"), "[4, 3, 2]");
    }

    #[test]
    fn a_cluster_goes_on_and_never_back() {
        let level = ClusterLevel::default();
        assert_eq!(level.get(), Level::FIRST);
        let clone = level.clone();
        clone.raise(Level::newest());
        level.raise(Level::oldest());
        assert_eq!(level.get(), Level::newest());
    }

    #[test]
    fn an_older_build_is_told_to_go() {
        for known in [Level::oldest(), Level::newest()] {
            assert_eq!(known.ensure_known(), Ok(()));
        }
        let refused = Level::new(10).ensure_known().expect_err("newer");
        assert!(
            refused.ends_with("level=10 known=0-8") && refused.contains("install"),
            "{refused}"
        );
        assert_eq!(Level::NAMED.ensure_enough_for(Level::FIRST), Ok(()));
        let refused = Level::FIRST.ensure_enough_for(Level::NAMED).expect_err("older");
        assert!(refused.ends_with("level=1 known=0") && refused.contains("install"), "{refused}");
    }
}
