//! The agent's metrics.

use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;

type Results = Family<[(&'static str, String); 2], Counter>;
type ByDisk = Family<[(&'static str, String); 1], Gauge>;

#[derive(Clone, Default)]
pub(crate) struct Metrics {
    restarts: Results,
    messages: Results,
    failing: ByDisk,
    wear: ByDisk,
}

impl Metrics {
    pub(crate) fn new(registry: &mut Registry) -> Self {
        let all = Self::default();
        let Self { restarts, messages, failing, wear } = all.clone();
        registry.register("spline_agent_restarts", "Restarts of services for upgrades", restarts);
        registry.register("spline_agent_webhook_messages", "Calls of webhooks", messages);
        registry.register("spline_agent_disk_failing", "1 if SMART warns of a disk", failing);
        registry.register("spline_agent_disk_wear_percent", "Used endurance of a disk", wear);
        all
    }

    pub(crate) fn count_restart(&self, service: &str, is_ok: bool) {
        self.restarts.get_or_create(&[("service", service.into()), result(is_ok)]).inc();
    }

    pub(crate) fn count_message(&self, webhook: &str, is_ok: bool) {
        self.messages.get_or_create(&[("webhook", webhook.into()), result(is_ok)]).inc();
    }

    pub(crate) fn forget_disks(&self) {
        self.failing.clear();
        self.wear.clear();
    }

    pub(crate) fn set_disk(&self, name: &str, is_failing: bool, wear_percent: Option<u32>) {
        let label = [("disk", name.to_owned())];
        self.failing.get_or_create(&label).set(is_failing.into());
        if let Some(percent) = wear_percent {
            self.wear.get_or_create(&label).set(percent.into());
        }
    }
}

fn result(is_ok: bool) -> (&'static str, String) {
    ("result", if is_ok { "ok" } else { "failed" }.into())
}
