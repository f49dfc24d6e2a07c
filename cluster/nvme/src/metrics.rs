//! The portal's metrics, with the sums of what its nebds report.

use prometheus_client::metrics::{counter::Counter, gauge::Gauge};
use prometheus_client::registry::Registry;
use spline_export::nvme::Report;
use spline_process::metrics::declare_metrics;

declare_metrics! {
    pub(crate) struct Metrics {
        pub(crate) connected: Gauge => "connected", "Whether the metadata server answers";
        pub(crate) exports: Gauge => "exports", "Exports that name this portal";
        pub(crate) restarts: Counter => "nebd_restarts", "Nebds that have died or hung";
        pub(crate) dropped_connections: Counter
            => "dropped_connections", "Connections that no nebd took";
        serving: Gauge => "serving_exports", "Exports that this portal serves";
        hosts: Gauge => "hosts", "Connected hosts, summed over all exports";
        commands: Counter => "commands", "Commands that have gone to the gateway";
        failed_commands: Counter => "failed_commands", "Commands that have failed there";
        protocol_errors: Counter => "protocol_errors", "Connections that broke the protocol";
        failed_authentications: Counter
            => "failed_authentications", "Connections with a wrong secret";
    }

    pub(crate) fn register(registry) with prefix "spline_nvme";
}

impl Metrics {
    /// Adds the difference between two reports about one export.
    pub(crate) fn count(&self, old: &Report, new: &Report) {
        self.serving.inc_by(i64::from(new.serves) - i64::from(old.serves));
        self.hosts.inc_by(new.connected.len() as i64 - old.connected.len() as i64);

        self.commands.inc_by(new.commands.saturating_sub(old.commands));
        self.failed_commands.inc_by(new.failed_commands.saturating_sub(old.failed_commands));
        self.protocol_errors.inc_by(new.protocol_errors.saturating_sub(old.protocol_errors));
        self.failed_authentications
            .inc_by(new.failed_authentications.saturating_sub(old.failed_authentications));
    }
}
