//! The settings that the schedulers follow. The metadata server takes them from its configuration,
//! which explains each.

use spline_metadata::record::pools::Pool;
use spline_types::Thresholds;
use std::time::Duration;

/// Most copysets of a cluster. A heartbeat lists those of one chunkserver, and must stay far below
/// gRPC's limit of 4 MiB.
pub const COPYSETS_MAX: u32 = 10_000;
/// Copysets for each of the first chunkservers, unless `copysets` is set: 12 for three. With fewer,
/// more writes share a log entry. With too few, disks do not fill evenly: see the growth test in
/// `scheduler/simulation.rs`.
const COPYSETS_PER_CHUNKSERVER: u32 = 4;
/// A cluster that begins with fewer chunkservers has enough copysets for so many, because it will
/// want three replicas.
pub(crate) const CHUNKSERVERS_MIN: usize = 3;
/// The longest quiet time. After as long without a demotion, the next one is no relapse.
pub const QUIET_MAX: Duration = Duration::from_hours(1);

/// Each field is the setting of that name.
#[derive(Clone, Copy, Debug)]
#[allow(missing_docs)]
pub struct Settings {
    pub copysets: u32,
    pub replicas: u32,
    pub scatter_width: u32,
    pub initial_chunkservers: u32,
    pub operators_max: u32,
    pub down_after: Duration,
    pub rebuild_after: Duration,
    pub demote_for: Duration,
    pub thresholds: Thresholds,
    pub ignores_disk_size: bool,
}

impl Default for Settings {
    fn default() -> Self {
        Self {
            copysets: 0,
            replicas: 3,
            scatter_width: 12,
            initial_chunkservers: 0,
            operators_max: 16,
            down_after: Duration::from_secs(5),
            rebuild_after: Duration::from_secs(600),
            demote_for: Duration::from_secs(30),
            thresholds: Thresholds::default(),
            ignores_disk_size: false,
        }
    }
}

impl Settings {
    /// How many chunkservers must have registered before the copysets are created.
    pub fn chunkservers_needed(&self) -> usize {
        self.initial_chunkservers.max(self.replicas) as usize
    }

    /// How many copysets a new cluster begins with: `copysets`, or else a number in proportion to
    /// its first chunkservers.
    pub fn first_copysets(&self) -> u32 {
        if self.copysets > 0 { self.copysets } else { self.default_copysets() }
    }

    pub(crate) fn default_copysets(&self) -> u32 {
        let chunkservers = self.chunkservers_needed().max(CHUNKSERVERS_MIN) as u32;
        chunkservers.saturating_mul(COPYSETS_PER_CHUNKSERVER).min(COPYSETS_MAX)
    }

    /// The members of each copyset of a pool.
    pub fn replicas_of(&self, pool: &Pool) -> u32 {
        pool.replicas.unwrap_or(self.replicas)
    }
}
