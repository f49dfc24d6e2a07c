//! The steps of runs with RDMA.

use super::calls::Calls;
use crate::trace;
use std::time::Duration;
use tokio::time::sleep;

/// The processes hear of a setting within this time.
const FOLLOWING: Duration = Duration::from_millis(1100);

/// Returns when connections have had time to leave TCP.
pub(super) async fn turn_on(calls: &Calls) {
    set(calls, "auto").await;
}

/// Turns it off and on, as an operator does after a repair.
pub(super) async fn switch(calls: &Calls) -> bool {
    // The first step would come before any fault.
    sleep(2 * FOLLOWING).await;
    trace::event("STEP switch RDMA off and on");
    set(calls, "off").await;
    turn_on(calls).await;
    true
}

async fn set(calls: &Calls, value: &str) {
    let set = async || calls.mds.settings([("rdma".into(), value.into())].into()).await;
    calls.persist("set rdma", set).await;
    sleep(FOLLOWING).await;
}
