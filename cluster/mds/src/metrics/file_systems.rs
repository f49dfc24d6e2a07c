//! The gauges of file systems, their servers and mounts. Registered by [`crate::metrics`].

use prometheus_client::metrics::{family::Family, gauge::Gauge};
use prometheus_client::registry::Registry;
use spline_process::metrics::declare_metrics;

type ByState = Family<[(&'static str, &'static str); 1], Gauge>;

/// Their numbers in each state. Empty unless this server leads.
#[derive(Clone, Debug, Default)]
pub(crate) struct FileSystemLevels {
    pub file_systems: Vec<(&'static str, usize)>,
    pub servers: Vec<(&'static str, usize)>,
    pub mounts: Vec<(&'static str, usize)>,
}

declare_metrics! {
    /// The gauges. Clones share them.
    #[derive(Clone, Debug)]
    pub(super) struct FileSystemMetrics {
        file_systems: ByState => "file_systems", "File systems, by state";
        servers: ByState => "file_servers", "File servers, by state";
        mounts: ByState => "mounts", "Mounts of file systems, by state";
    }
}

impl FileSystemMetrics {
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
