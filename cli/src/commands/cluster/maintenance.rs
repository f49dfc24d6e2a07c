//! `spline host maintain`: whether chunkservers and their hosts may be stopped.
//!
//! Also called by `spline upgrade`.

use super::disks::{human, until};
use crate::ui::output::Output;
use crate::ui::shell_quoting::quoted;
use anyhow::{Context, bail, ensure};
use serde::Serialize;
use spline_admin::MdsClient;
use spline_admin::disks::{DiskAction, Disks, StopCheck};
use std::time::Instant;

#[derive(Serialize)]
struct Report {
    #[serde(flatten)]
    disks: Disks,
    #[serde(flatten)]
    check: StopCheck,
}

pub(super) async fn run(
    client: &MdsClient,
    what: &str,
    seconds: u32,
    wait: u32,
    output: Output,
) -> anyhow::Result<()> {
    let disks = match check(client, what).await? {
        StopCheck { has_disks: true, .. } => maintain(client, what, seconds, wait).await?,
        _ => Disks::default(),
    };
    // A server may have failed during the wait.
    let report = Report { disks, check: check(client, what).await? };

    output.print(&report, |Report { disks, check }| {
        let lines = check.notes.iter().chain(&check.outages).map(|line| format!("! {line}\n"));
        let verdict = match check.outages[..] {
            [] => "safe to stop",
            _ => "a stop loses no data, but has the effects above",
        };
        let lines = String::from_iter(lines);
        human(disks, &format!("{lines}{verdict}; afterwards: spline cluster keep {}", quoted(what)))
    })
}

async fn check(client: &MdsClient, what: &str) -> anyhow::Result<StopCheck> {
    let check = match client.check_stop(what).await? {
        Some(check) => check,
        None => {
            // An older metadata server knows only the disks.
            let notes = client.members().await?.warnings;
            StopCheck { outages: notes, has_disks: true, ..StopCheck::default() }
        }
    };
    if let Some(obstacle) = check.obstacles.first() {
        bail!("not safe to stop: {obstacle}");
    }
    Ok(check)
}

/// Begins a maintenance, and waits until the cluster needs nothing of the chunkservers.
pub(crate) async fn maintain(
    client: &MdsClient,
    what: &str,
    seconds: u32,
    wait: u32,
) -> anyhow::Result<Disks> {
    client.mark_disks(DiskAction::Maintain(seconds), what).await?;
    let marked = Instant::now();
    let lasts = |disks: &Disks| disks.chunkservers.iter().all(|disk| disk.maintenance_left_ms > 0);
    let spared = until(wait, async || {
        let disks = client.disks(Some(what), Some(marked.elapsed())).await?;
        ensure!(
            disks.dependent == 0 || !lasts(&disks),
            "{} copysets are still led there, or have no majority elsewhere that is up and caught \
             up; see spline cluster status, then try again, or end the maintenance with spline \
             cluster keep {}",
            disks.dependent,
            quoted(what)
        );
        ensure!(
            disks.nvme_exports == 0,
            "{} NVMe exports have a portal there, and no other portal serves them; see spline \
             nvme ls, repair or add one, run spline cluster keep {}, and try again",
            disks.nvme_exports,
            quoted(what)
        );
        Ok(disks)
    });
    let disks = spared.await.context("not safe to stop")?;
    ensure!(
        lasts(&disks),
        "not safe to stop: the maintenance is over already, try again with more time: \
         for={seconds}s"
    );
    Ok(disks)
}
