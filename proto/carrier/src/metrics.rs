//! The metrics of carriers, which all connections of a process share.

use crate::Carrier;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;
use std::sync::LazyLock;

type Labels = [(&'static str, &'static str); 1];

static CONNECTIONS: LazyLock<Family<Labels, Gauge>> = LazyLock::new(Family::default);
static FAILURES: LazyLock<Family<Labels, Counter>> = LazyLock::new(Family::default);

/// Adds them to a registry that has no prefix.
pub fn register(registry: &mut Registry) {
    // Each series starts at 0, so that its first failure shows as an increase.
    for carrier in [Carrier::Tcp, Carrier::SharedMemory, Carrier::Rdma] {
        drop(Counted::new(carrier));
        count_failures(carrier, 0);
    }
    let help = "Open connections for data that this process has made, by carrier";
    registry.register("spline_connections", help, CONNECTIONS.clone());
    let help = "Times that a carrier to a host was given up for a while, for TCP";
    registry.register("spline_carrier_failures", help, FAILURES.clone());
}

pub(crate) fn count_failures(carrier: Carrier, count: u64) {
    if carrier != Carrier::Tcp {
        FAILURES.get_or_create(&[("carrier", carrier.name())]).inc_by(count);
    }
}

/// Counts a connection until it is dropped.
#[derive(Debug)]
pub struct Counted(Gauge);

impl Counted {
    /// Begins that.
    pub fn new(carrier: Carrier) -> Self {
        let gauge = CONNECTIONS.get_or_create(&[("carrier", carrier.name())]).clone();
        gauge.inc();
        Self(gauge)
    }
}

impl Drop for Counted {
    fn drop(&mut self) {
        self.0.dec();
    }
}
