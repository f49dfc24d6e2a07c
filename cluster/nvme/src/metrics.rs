//! The portal's metrics, with the sums of what its nebds report.

use prometheus_client::metrics::{counter::Counter, gauge::Gauge};
use prometheus_client::registry::Registry;
use spline_export::nvme::Report;

#[derive(Default)]
pub(crate) struct Metrics {
    pub(crate) connected: Gauge,
    pub(crate) exports: Gauge,
    pub(crate) restarts: Counter,
    pub(crate) dropped_connections: Counter,
    serving: Gauge,
    hosts: Gauge,
    commands: Counter,
    failed_commands: Counter,
    protocol_errors: Counter,
    failed_authentications: Counter,
}

impl Metrics {
    pub(crate) fn register(registry: &mut Registry) -> Self {
        let all = Self::default();
        let registry = registry.sub_registry_with_prefix("spline_nvme");

        for (name, help, gauge) in [
            ("connected", "Whether the metadata server answers", &all.connected),
            ("exports", "Exports that name this portal", &all.exports),
            ("serving_exports", "Exports that this portal serves", &all.serving),
            ("hosts", "Connected hosts, summed over all exports", &all.hosts),
        ] {
            registry.register(name, help, gauge.clone());
        }
        for (name, help, counter) in [
            ("commands", "Commands that have gone to the gateway", &all.commands),
            ("failed_commands", "Commands that have failed there", &all.failed_commands),
            ("protocol_errors", "Connections that broke the protocol", &all.protocol_errors),
            (
                "failed_authentications",
                "Connections with a wrong secret",
                &all.failed_authentications,
            ),
            ("dropped_connections", "Connections that no nebd took", &all.dropped_connections),
            ("nebd_restarts", "Nebds that have died or hung", &all.restarts),
        ] {
            registry.register(name, help, counter.clone());
        }
        all
    }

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
