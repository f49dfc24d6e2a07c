//! Metrics of hosts and their certificates.

use prometheus_client::metrics::{counter::Counter, family::Family, gauge::Gauge};
use prometheus_client::registry::Registry;
use spline_metadata::hosts::Register;
use spline_process::metrics::declare_metrics;

type Label = [(&'static str, &'static str); 1];

declare_metrics! {
    /// The metrics.
    #[derive(Clone, Debug)]
    pub(crate) struct HostMetrics {
        hosts: Family<Label, Gauge> => "hosts", "Hosts, by state; 0 unless this server leads";
        certificates: Family<Label, Counter> => "certificates", "Certificates issued, by cause";
        refusals: Family<Label, Counter>
            => "host_refusals", "Refused tokens and chunkserver ids, by reason";
        oldest_key: Gauge
            => "oldest_key_seconds", "Age of the oldest key of a host; 0 unless this server leads";
        has_key: Gauge => "authority_key", "1 if this server has the key of the newest authority";
    }
}

impl HostMetrics {
    /// Shows the series before their first event.
    pub(super) fn start_at_zero(&self) {
        for cause in ["join", "renewal", "own"] {
            self.certificates.get_or_create(&[("cause", cause)]).inc_by(0);
        }
        for reason in ["token", "rate", "owner"] {
            self.refusals.get_or_create(&[("reason", reason)]).inc_by(0);
        }
        self.set(None, false, 0);
    }

    pub(crate) fn issued(&self, cause: &'static str) {
        self.certificates.get_or_create(&[("cause", cause)]).inc();
    }

    pub(crate) fn refused(&self, reason: &'static str) {
        self.refusals.get_or_create(&[("reason", reason)]).inc();
    }

    /// Sets the gauges. Only the leader passes the register.
    pub(crate) fn set(&self, register: Option<&Register>, has_key: bool, now_ms: u64) {
        let rows = || register.into_iter().flat_map(|register| register.hosts.values());
        for state in ["invited", "joined", "removed"] {
            self.hosts
                .get_or_create(&[("state", state)])
                .set(rows().filter(|row| row.state() == state).count() as i64);
        }
        let oldest = rows().filter_map(|row| Some(row.current.as_ref()?.signing.at_ms)).min();
        self.oldest_key.set(oldest.map_or(0, |at_ms| now_ms.abs_diff(at_ms) / 1000) as i64);
        self.has_key.set(has_key.into());
    }
}
