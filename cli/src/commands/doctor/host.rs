//! The checks of this host's services, their limits, and its clock.

use super::findings::{Finding, Findings};
use crate::setup::program;
use crate::setup::{disks, services};
use anyhow::Context;
use std::fs;

/// A chunkserver wants 3,072 with its default settings, and a gateway some for each guest.
const OPEN_FILES_MIN: u64 = 4096;

pub(super) async fn check(findings: &mut Findings) {
    if let Err(error) = check_services(findings).await {
        findings.add("services", Err(error));
    }
    findings.add("limits", Ok(io_uring()));
    findings.add("clock", Ok(synchronisation()));
}

async fn check_services(findings: &mut Findings) -> anyhow::Result<()> {
    let mut units =
        Vec::from([services::MDS, services::GATEWAY, services::WORKER].map(String::from));
    // The check of mounts reports a config that can not be read.
    let all = disks::all().unwrap_or_default();
    units.extend(all.iter().flat_map(|disk| disk.chunkservers.keys()).map(disks::Instance::unit));
    let has_target = program::is_enabled(services::TARGET).await?;

    for unit in units {
        let (is_enabled, is_active) =
            (program::is_enabled(&unit).await?, program::is_active(&unit).await?);
        let found = match (is_enabled && has_target, is_active) {
            (_, false) if !is_enabled && !unit.contains('@') => continue,
            (_, false) => Finding::problem(
                format!("{unit} does not run"),
                format!("see journalctl --unit {unit}, then: systemctl enable --now {unit}"),
            ),
            (false, true) => Finding::warning(
                format!("{unit} does not start at boot"),
                format!("systemctl enable {} {unit}", services::TARGET),
            ),
            (true, true) => Finding::ok(format!("{unit} runs, and starts at boot")),
        };
        findings.add("services", Ok(found));
        if is_active {
            findings.add("limits", open_files(&unit).await);
        }
    }
    Ok(())
}

/// Asks the process: a container may grant less than the unit asks for.
async fn open_files(unit: &str) -> anyhow::Result<Finding> {
    let path = format!("/proc/{}/limits", program::property(unit, "MainPID").await?);
    let limits = fs::read_to_string(&path).with_context(|| format!("unit={unit} path={path}"))?;
    let line = limits.lines().find_map(|line| line.strip_prefix("Max open files"));
    let most: u64 =
        line.and_then(|line| line.split_whitespace().next()?.parse().ok()).context(path)?;

    let text = format!("{unit} may open {most} files");
    if most >= OPEN_FILES_MIN {
        return Ok(Finding::ok(text));
    }
    let remedy = format!(
        "raise LimitNOFILE= of the unit, or the container's limit, to {OPEN_FILES_MIN} or more"
    );
    Ok(Finding::warning(text, remedy))
}

fn io_uring() -> Finding {
    // Kernels before 6.6 have no such switch.
    match fs::read_to_string("/proc/sys/kernel/io_uring_disabled").as_deref().map(str::trim) {
        Ok("0") | Err(_) => Finding::ok("io_uring is not switched off"),
        Ok(_) => Finding::warning(
            "io_uring is restricted, and disks are slower without it",
            "sysctl kernel.io_uring_disabled=0, then restart the chunkservers",
        ),
    }
}

fn synchronisation() -> Finding {
    // SAFETY: all zeros are a valid timex, with which the call only reads the clock's state.
    let state = unsafe { libc::adjtimex(&mut std::mem::zeroed()) };
    if (0..libc::TIME_ERROR).contains(&state) {
        return Finding::ok("the clock is synchronised");
    }
    Finding::warning(
        "nothing keeps the clock right; schedules, tokens and S3 need the time",
        "install chrony or systemd-timesyncd",
    )
}
