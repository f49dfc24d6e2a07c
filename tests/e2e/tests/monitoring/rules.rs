//! The alert rules without a cluster: promtool accepts and tests them, and each has a runbook.

use crate::{dir, read};
use anyhow::ensure;
use spline_harness::Tool;
use std::collections::BTreeSet;

#[test]
fn promtool_accepts_the_example_and_the_rules_pass_their_tests() -> anyhow::Result<()> {
    // The file with the token is the user's.
    let check = ["check", "config", "--syntax-only", "prometheus.yml"];
    Tool::new("promtool").args(check).within(&dir()).run()?;
    Tool::new("promtool").args(["check", "rules", "alerts.yml"]).within(&dir()).run()?;
    Tool::new("promtool").args(["test", "rules", "alerts.test.yml"]).within(&dir()).run().map(drop)
}

#[test]
fn every_alert_has_a_test_and_a_runbook() -> anyhow::Result<()> {
    let named = |file, start| -> anyhow::Result<BTreeSet<String>> {
        Ok(read(file)?
            .lines()
            .filter_map(|line| line.trim().strip_prefix(start))
            .map(str::to_lowercase)
            .collect())
    };
    let alerts = named("alerts.yml", "- alert: ")?;
    ensure!(!alerts.is_empty());
    for (file, start) in [
        ("alerts.yml", "runbook: monitoring.md#"),
        ("alerts.test.yml", "- alertname: "),
        ("../../docs/operations/monitoring.md", "### "),
    ] {
        let odd = &alerts ^ &named(file, start)?;
        ensure!(odd.is_empty(), "lines with {start:?} in {file} differ from the alerts: {odd:?}");
    }
    Ok(())
}
