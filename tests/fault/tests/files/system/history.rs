//! One round of the history checker.

use crate::history;
use anyhow::Result;
use std::time::Duration;

#[test]
fn all_results_keep_the_promises_under_kills() -> Result<()> {
    if history::is_worker() {
        return history::work();
    }
    history::check_on_this_host(Duration::ZERO)
}
