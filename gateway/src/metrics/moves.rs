//! The metrics of volumes that are moved.

use super::OutcomeLabel;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::metrics::histogram::Histogram;
use prometheus_client::registry::{Registry, Unit};
use spline_process::metrics::latency_histogram;

pub(crate) struct MoveMetrics {
    pub(crate) running: Gauge,
    pub(crate) ended: Family<OutcomeLabel, Counter>,
    pub(crate) copied: Counter,
    pub(crate) repeated: Counter,
    pub(crate) pause: Histogram,
}

impl MoveMetrics {
    pub(super) fn new(registry: &mut Registry) -> Self {
        let all = Self {
            running: Gauge::default(),
            ended: Family::default(),
            copied: Counter::default(),
            repeated: Counter::default(),
            pause: latency_histogram(),
        };

        registry.register("moves", "Moves of volumes that are under way", all.running.clone());
        registry.register("moves_ended", "Moves that have ended, by outcome", all.ended.clone());
        for (name, help, bytes) in [
            ("move_copied", "Data that moves have copied", &all.copied),
            ("move_mirrored", "Writes of guests that moves have repeated", &all.repeated),
        ] {
            registry.register_with_unit(name, help, Unit::Bytes, bytes.clone());
        }
        let help = "Time for which the switch of a move let no request begin";
        registry.register_with_unit("move_pause", help, Unit::Seconds, all.pause.clone());
        all
    }
}
