//! The age of each volume's last backup. Registered by [`crate::metrics`].

use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;
use spline_metadata::MetaState;
use spline_process::metrics::declare_metrics;
use spline_types::lock::Mutex;
use std::sync::Arc;

/// Most volumes with a series. Those with the oldest backups are the ones that alerts need.
const SERIES_MAX: usize = 10_000;

/// The figures at one moment.
#[derive(Default)]
pub(crate) struct BackupAges {
    /// Volumes and the seconds since their last backup, by name.
    ages: Vec<(String, u64)>,
    without: usize,
}

impl BackupAges {
    pub(crate) fn of(state: &MetaState, now_ms: u64) -> Self {
        let mut dates = Vec::from_iter(
            state.volumes().filter_map(|it| Some((it.last_backup?.cut_ms, &it.name))),
        );
        let without = state.volume_count() - dates.len();
        if dates.len() > SERIES_MAX {
            dates.sort_unstable();
            dates.truncate(SERIES_MAX);
        }

        let age = |(cut_ms, name): (u64, &_)| {
            (ToString::to_string(name), now_ms.saturating_sub(cut_ms) / 1000)
        };
        Self { ages: dates.into_iter().map(age).collect(), without }
    }
}

declare_metrics! {
    /// The metrics. Clones share them.
    #[derive(Clone, Debug)]
    pub(crate) struct BackupMetrics {
        age: Family<[(&'static str, String); 1], Gauge>
            => "volume_backup_age_seconds", "Age of the state in a volume's newest backup";
        without: Gauge => "volumes_without_backup", "Volumes of which no backup is known";
        shown: Arc<Mutex<Vec<String>>>;
    }
}

impl BackupMetrics {
    /// A volume that is missing loses its series.
    pub(crate) fn set(&self, BackupAges { ages, without }: &BackupAges) {
        let mut shown = self.shown.lock();
        if !shown.iter().eq(ages.iter().map(|(name, _)| name)) {
            self.age.clear();
            *shown = ages.iter().map(|(name, _)| name.clone()).collect();
        }

        for (name, seconds) in ages {
            self.age.get_or_create(&[("volume", name.clone())]).set(*seconds as i64);
        }
        self.without.set(*without as i64);
    }
}
