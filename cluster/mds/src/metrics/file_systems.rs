//! The gauges of file systems, their servers and mounts. Registered by [`crate::metrics`].

use prometheus_client::metrics::{family::Family, gauge::Gauge};
use prometheus_client::registry::Registry;

type ByState = Family<[(&'static str, &'static str); 1], Gauge>;

/// Their numbers in each state. Empty unless this server leads.
#[derive(Clone, Debug, Default)]
pub(crate) struct FileSystemLevels {
    pub file_systems: Vec<(&'static str, usize)>,
    pub servers: Vec<(&'static str, usize)>,
    pub mounts: Vec<(&'static str, usize)>,
}

/// The gauges. Clones share them.
#[derive(Clone, Debug, Default)]
pub(super) struct FileSystemMetrics {
    file_systems: ByState,
    servers: ByState,
    mounts: ByState,
}

impl FileSystemMetrics {
    pub(super) fn new(registry: &mut Registry) -> Self {
        let metrics = Self::default();
        let Self { file_systems, servers, mounts } = metrics.clone();
        let mds = registry.sub_registry_with_prefix("spline_mds");
        mds.register("file_systems", "File systems, by state", file_systems);
        mds.register("file_servers", "File servers, by state", servers);
        mds.register("mounts", "Mounts of file systems, by state", mounts);
        metrics
    }

    pub(super) fn set(&self, levels: &FileSystemLevels) {
        for (gauges, counts) in [
            (&self.file_systems, &levels.file_systems),
            (&self.servers, &levels.servers),
            (&self.mounts, &levels.mounts),
        ] {
            if counts.is_empty() {
                gauges.clear();
            }
            for (state, count) in counts {
                gauges.get_or_create(&[("state", state)]).set(*count as i64);
            }
        }
    }
}
