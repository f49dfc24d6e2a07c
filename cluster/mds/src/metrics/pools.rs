//! Metrics of pools and of the trash. Registered by [`crate::metrics`].

use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;
use spline_process::metrics::declare_metrics;
use spline_types::lock::Mutex;
use std::sync::Arc;
use std::time::Duration;

/// The figures of one pool.
#[derive(Clone, Debug)]
pub(crate) struct PoolLevels {
    /// Its name.
    pub name: String,
    /// Its bytes, by kind.
    pub bytes: [(&'static str, u64); 13],
    /// When it will be full, if it grows.
    pub full_in: Option<Duration>,
}

declare_metrics! {
    /// The metrics. Clones share them.
    #[derive(Clone, Debug)]
    pub(crate) struct PoolMetrics {
        bytes: Family<[(&'static str, String); 2], Gauge>
            => "pool_bytes", "Space of each pool, by kind";
        full_in: Family<[(&'static str, String); 1], Gauge>
            => "pool_full_in_seconds", "Time until a pool that grows is full";
        /// The pools that `bytes` has.
        shown: Arc<Mutex<Vec<String>>>;
        trash: Gauge => "trash_volumes", "Volumes in the trash";
        purged: Family<[(&'static str, &'static str); 1], Counter>
            => "trash_purged", "Volumes purged, by cause";
    }
}

impl PoolMetrics {
    /// Shows the series before their first event.
    pub(super) fn start_at_zero(&self) {
        for cause in ["operator", "time", "space", "snapshots"] {
            self.purged(cause, 0);
        }
    }

    pub(crate) fn purged(&self, cause: &'static str, count: usize) {
        self.purged.get_or_create(&[("cause", cause)]).inc_by(count as u64);
    }

    /// A pool that is missing loses its series.
    pub(crate) fn set(&self, pools: &[PoolLevels], trash: usize) {
        self.trash.set(trash as i64);

        let names = Vec::from_iter(pools.iter().map(|pool| pool.name.clone()));
        let mut shown = self.shown.lock();
        if *shown != names {
            self.bytes.clear();
            self.full_in.clear();
            *shown = names;
        }

        for PoolLevels { name, bytes, full_in } in pools {
            let pool = [("pool", name.clone())];
            if let Some(time) = full_in {
                let seconds = i64::try_from(time.as_secs()).unwrap_or(i64::MAX);
                self.full_in.get_or_create(&pool).set(seconds);
            } else {
                self.full_in.remove(&pool);
            }

            for (kind, bytes) in *bytes {
                let labels = [("pool", name.clone()), ("kind", kind.to_owned())];
                self.bytes.get_or_create(&labels).set(i64::try_from(bytes).unwrap_or(i64::MAX));
            }
        }
    }
}
