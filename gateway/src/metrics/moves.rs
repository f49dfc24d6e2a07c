//! The metrics of volumes that are moved.

use super::OutcomeLabel;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::metrics::histogram::Histogram;
use prometheus_client::registry::{Registry, Unit};
use spline_process::metrics::{declare_metrics, latency_histogram};

declare_metrics! {
    pub(crate) struct MoveMetrics {
        pub(crate) running: Gauge => "moves", "Moves of volumes that are under way";
        pub(crate) ended: Family<OutcomeLabel, Counter>
            => "moves_ended", "Moves that have ended, by outcome";
        pub(crate) gave_way: Counter
            => "moves_gave_way", "Moves that have ended for want of space";
        pub(crate) copied: Counter => "move_copied", "Data that moves have copied", Unit::Bytes;
        pub(crate) repeated: Counter
            => "move_mirrored", "Writes of guests that moves have repeated", Unit::Bytes;
        pub(crate) pause: Histogram = latency_histogram()
            => "move_pause",
            "Time for which the switch of a move let no request begin", Unit::Seconds;
    }
}
