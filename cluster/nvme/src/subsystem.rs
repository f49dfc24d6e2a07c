//! Supervises the nebd of one export: gives it orders and connections, and replaces it when it dies
//! or hangs.
//!
//! Started by `service`. Must not know where orders come from.

use crate::Shared;
use crate::exports::{Inbox, Order};
use crate::nebd::{ANSWER_LIMIT, START_INTERVAL};
use anyhow::ensure;
use spline_export::nvme::{Report, SubsystemOrder};
use std::os::fd::AsFd;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{MissedTickBehavior, interval, sleep};

/// The order is repeated so often, to get a report.
const REPEAT_EVERY: Duration = Duration::from_secs(1);

/// Runs until the export is removed.
pub(crate) async fn supervise(shared: Arc<Shared>, mut inbox: Inbox) {
    while let Some(order) = shared.exports.order_or_remove(&inbox.nqn) {
        let next_start = sleep(START_INTERVAL);
        let mut last = Report::default();
        let outcome = run(&shared, &mut inbox, order.clone(), &mut last).await;

        shared.metrics.count(&last, &Report::default());
        shared.exports.set_report(&order, None);
        if let Err(error) = outcome {
            let (volume, error) = (order.volume, format!("{error:#}"));
            tracing::warn!(volume, error, "the nebd of an export has failed, starting another");
            shared.metrics.restarts.inc();
            next_start.await;
        }
    }
}

/// Runs one nebd, until its volume is no longer exported here.
async fn run(
    shared: &Shared,
    inbox: &mut Inbox,
    mut order: Order,
    last: &mut Report,
) -> anyhow::Result<()> {
    let mut nebd = shared.program.start_subsystem(&order.volume)?;
    nebd.send(&set(&order), &[]).await?;

    // Counted in ticks, so that a pause of this process is not blamed on the nebd.
    let mut silence = Duration::ZERO;
    let mut ticks = interval(REPEAT_EVERY);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);

    loop {
        // A connection must not overtake the order that allows or denies its host.
        tokio::select! {
            biased;
            Ok(()) = inbox.order.changed() => {
                let new = inbox.order.borrow_and_update().clone();
                let Some(new) = new.filter(|new| identity(new) == identity(&order)) else { break };
                order = new;
                nebd.send(&set(&order), &[]).await?;
            }
            _ = ticks.tick() => {
                ensure!(silence < ANSWER_LIMIT, "it has not answered for {silence:?}");
                silence += REPEAT_EVERY;
                nebd.send(&set(&order), &[]).await?;
            }
            received = nebd.receive() => {
                let (report, _) = received?;
                silence = Duration::ZERO;
                shared.metrics.count(last, &report);
                last.clone_from(&report);
                shared.exports.set_report(&order, Some(report));
            }
            Some((arrival, socket)) = inbox.connections.recv() => {
                nebd.send(&SubsystemOrder::Connect(arrival), &[socket.as_fd()]).await?;
            }
        }
    }

    nebd.stop().await;
    Ok(())
}

fn set(order: &Order) -> SubsystemOrder {
    SubsystemOrder::Set { subsystem: order.subsystem.clone(), serve: order.serve }
}

/// What can not change while a nebd runs.
fn identity(Order { volume, subsystem, .. }: &Order) -> (&str, u64, [u8; 16], u8) {
    (volume, subsystem.volume_id, subsystem.uuid, subsystem.portal_number)
}
