//! The table of this portal's exports: what the leader orders, and what the nebds report.
//!
//! `service` writes orders and reads reports; the supervisors do the opposite. Must not know
//! processes or calls.

use spline_export::nvme::{Arrival, Report, Subsystem};
use std::collections::BTreeMap;
use std::os::fd::OwnedFd;
use tokio::sync::{mpsc, watch};

/// Connections that may wait for one nebd, such as while it starts.
const WAITING_CONNECTIONS_MAX: usize = 64;

/// What the leader wants of one export.
#[derive(Clone, PartialEq, Eq)]
pub(crate) struct Order {
    pub(crate) volume: String,
    pub(crate) subsystem: Subsystem,
    pub(crate) serve: bool,
}

/// What the supervisor of one export receives.
pub(crate) struct Inbox {
    pub(crate) nqn: String,
    /// `None`: the export was removed.
    pub(crate) order: watch::Receiver<Option<Order>>,
    pub(crate) connections: mpsc::Receiver<(Arrival, OwnedFd)>,
}

pub(crate) struct Export {
    order: watch::Sender<Option<Order>>,
    connections: mpsc::Sender<(Arrival, OwnedFd)>,
    /// The last one of a nebd that runs, without its counters.
    pub(crate) report: Option<Report>,
    /// That report is older than the order.
    pub(crate) lags: bool,
}

/// By NQN. A removed export stays until its nebd has ended.
#[derive(Default)]
pub(crate) struct Exports(watch::Sender<BTreeMap<String, Export>>);

impl Exports {
    pub(crate) fn subscribe(&self) -> watch::Receiver<BTreeMap<String, Export>> {
        self.0.subscribe()
    }

    /// Replaces all orders. Returns the exports that need a supervisor.
    pub(crate) fn set_orders(&self, mut orders: BTreeMap<String, Order>) -> Vec<Inbox> {
        let mut added = Vec::new();
        self.0.send_modify(|table| {
            for (nqn, export) in table.iter_mut() {
                let order = orders.remove(nqn);
                if *export.order.borrow() != order {
                    export.lags = export.report.is_some();
                    export.order.send_replace(order);
                }
            }

            for (nqn, order) in orders {
                let order = watch::Sender::new(Some(order));
                let (sender, connections) = mpsc::channel(WAITING_CONNECTIONS_MAX);
                added.push(Inbox { nqn: nqn.clone(), order: order.subscribe(), connections });
                table.insert(nqn, Export { order, connections: sender, report: None, lags: false });
            }
        });
        added
    }

    /// Records the report of a nebd that has got `sent`; `None`: it has ended.
    pub(crate) fn set_report(&self, sent: &Order, report: Option<Report>) {
        let report = report.map(|it| Report {
            commands: 0,
            failed_commands: 0,
            protocol_errors: 0,
            failed_authentications: 0,
            ..it
        });

        self.0.send_if_modified(|table| {
            let Some(export) = table.get_mut(&sent.subsystem.nqn) else { return false };
            let lags = report.is_some() && export.order.borrow().as_ref() != Some(sent);
            let is_news = export.report != report || export.lags != lags;
            (export.report, export.lags) = (report, lags);
            is_news
        });
    }

    /// The order with which to start a nebd. If there is none, the export leaves the table in the
    /// same step, so that one which returns always has one supervisor.
    pub(crate) fn order_or_remove(&self, nqn: &str) -> Option<Order> {
        let mut order = None;
        self.0.send_if_modified(|table| {
            order = table.get(nqn).and_then(|export| export.order.borrow().clone());
            order.is_none() && table.remove(nqn).is_some()
        });
        order
    }

    /// Queues a connection for its export. Returns false, and closes it, if that is not possible.
    pub(crate) fn pass_on(&self, arrival: Arrival, socket: OwnedFd) -> bool {
        let table = self.0.borrow();
        let export = table.get(&arrival.nqn);
        export.is_some_and(|export| export.connections.try_send((arrival, socket)).is_ok())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn orders(serve: bool) -> BTreeMap<String, Order> {
        let subsystem = Subsystem {
            nqn: "s".into(),
            uuid: [0; 16],
            volume_id: 1,
            size_bytes: 4096,
            block_size: 512,
            portals: Vec::new(),
            portal_number: 0,
            hosts: Vec::new(),
            hosts_with_secrets: Vec::new(),
        };
        [("s".into(), Order { volume: "v".into(), subsystem, serve })].into()
    }

    #[test]
    fn an_export_that_returns_has_one_supervisor() {
        let exports = Exports::default();
        assert_eq!(exports.set_orders(orders(true)).len(), 1);

        exports.set_orders(BTreeMap::new());
        assert!(exports.set_orders(orders(true)).is_empty());
        assert!(exports.order_or_remove("s").is_some());

        exports.set_orders(BTreeMap::new());
        assert!(exports.order_or_remove("s").is_none());
        assert_eq!(exports.set_orders(orders(true)).len(), 1);
    }

    #[test]
    fn a_report_lags_until_the_newest_order_is_answered_and_counters_are_no_news() {
        let (exports, old, new) = (Exports::default(), orders(false), orders(true));
        let mut table = exports.subscribe();
        exports.set_orders(old.clone());
        exports.set_orders(new.clone());

        exports.set_report(&old["s"], Some(Report::default()));
        assert!(table.borrow()["s"].lags);
        exports.set_report(&new["s"], Some(Report::default()));
        assert!(!table.borrow_and_update()["s"].lags);

        exports.set_report(&new["s"], Some(Report { commands: 7, ..Report::default() }));
        assert!(!table.has_changed().expect("is open"));
    }
}
