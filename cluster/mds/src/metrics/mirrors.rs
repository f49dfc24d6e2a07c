//! Metrics of mirrors. Registered by [`crate::metrics`].

use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;
use spline_process::metrics::declare_metrics;
use spline_types::lock::Mutex;
use std::sync::Arc;
use std::time::Duration;

type ByMirror = Family<[(&'static str, String); 2], Gauge>;

/// The figures of one mirror.
#[derive(Clone, Debug)]
pub(crate) struct MirrorLevels {
    /// Its name.
    pub name: String,
    /// The role of this side.
    pub role: &'static str,
    /// `None` without a point.
    pub point_age: Option<Duration>,
    /// The time between its rounds.
    pub every: Duration,
    /// Of the running round.
    pub unsent_bytes: u64,
}

impl MirrorLevels {
    /// Stands for an age that is unknown. It is older than any point, so that alerts fire.
    pub(crate) const UNKNOWN_AGE: Duration = Duration::from_secs(u32::MAX as u64);
}

/// What decides which series a mirror has.
#[derive(Debug, PartialEq, Eq)]
struct Series {
    name: String,
    role: &'static str,
    has_point: bool,
}

declare_metrics! {
    /// The metrics. Clones share them.
    #[derive(Clone, Debug)]
    pub(crate) struct MirrorMetrics {
        point_age: ByMirror => "mirror_point_age_seconds", "Age of a mirror's recovery point";
        interval: ByMirror => "mirror_interval_seconds", "Time between a mirror's rounds";
        unsent: ByMirror => "mirror_unsent_bytes", "What the running round has yet to send";
        shown: Arc<Mutex<Vec<Series>>>;
    }
}

impl MirrorMetrics {
    /// A mirror that is missing loses its series.
    pub(crate) fn set(&self, mirrors: &[MirrorLevels]) {
        let series = mirrors.iter().map(|it| Series {
            name: it.name.clone(),
            role: it.role,
            has_point: it.point_age.is_some(),
        });
        let series = Vec::from_iter(series);
        let mut shown = self.shown.lock();
        if *shown != series {
            [&self.point_age, &self.interval, &self.unsent].into_iter().for_each(Family::clear);
            *shown = series;
        }

        for mirror in mirrors {
            let labels = [("mirror", mirror.name.clone()), ("role", mirror.role.to_owned())];
            let set = |family: &ByMirror, value: u64| {
                family.get_or_create(&labels).set(i64::try_from(value).unwrap_or(i64::MAX));
            };
            mirror.point_age.inspect(|age| set(&self.point_age, age.as_secs()));
            set(&self.interval, mirror.every.as_secs());
            set(&self.unsent, mirror.unsent_bytes);
        }
    }
}
