//! Waits for the end of an incoming migration, for which libvirt has no hook, and then takes the
//! volumes over.
//!
//! Runs as a process of its own, because it calls libvirt. Invariant: takes nothing while the
//! source may still continue the guest. A guest that writes does not depend on this process. Must
//! not know the domain's XML.

use crate::exports::nebd::detached;
use crate::exports::nebd::status::{self, Kind};
use crate::exports::qemu_version::output_of;
use crate::exports::takeover;
use crate::flags::GatewayAddress;
use crate::ui::exit_status::Refusal;
use crate::ui::output::Output;
use anyhow::Context;
use spline_atomic_file::links;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Duration;

/// Pause between two questions to libvirt. Short, because the guest can not move on before the
/// takeover.
const ASK_EVERY: Duration = Duration::from_millis(100);
/// Longest wait for an answer of libvirt, before it is asked again.
const ANSWER_LIMIT: Duration = Duration::from_secs(10);
/// Pause after a failed takeover: about the time that a gateway needs to restart.
const RETRY_AFTER: Duration = Duration::from_secs(1);

/// Starts `spline libvirt follow`. It shares no pipe with the hook, so libvirt does not wait for
/// it.
pub(super) fn spawn(
    domain: &str,
    volumes: &[&str],
    at: &GatewayAddress,
    runtime_dir: &Path,
    log: &Path,
) -> anyhow::Result<()> {
    let log = links::create(log)
        .with_context(|| format!("can not write the log: path={}", log.display()))?;
    let mut command = Command::new(std::env::current_exe()?);
    command.args(["libvirt", "follow", "--admin", &at.admin.join(",")]);
    command
        .arg("--runtime-dir")
        .arg(std::path::absolute(runtime_dir)?)
        .args(["--", domain])
        .args(volumes);
    command.stdin(Stdio::null()).stdout(log.try_clone()?).stderr(log);
    detached::detach(&mut command);
    command.spawn().map(drop).context("can not start spline libvirt follow")
}

/// Returns when each volume is taken over, belongs to a third host, or is no longer exported. A
/// migration has no time limit.
pub(super) async fn run(
    domain: &str,
    volumes: &[String],
    at: &GatewayAddress,
    runtime_dir: &Path,
    output: Output,
) -> anyhow::Result<()> {
    let mut left = volumes.to_vec();
    let mut outcome = Ok(());
    let mut warned = Vec::new();
    let mut warn = |warning: String| {
        if !warned.contains(&warning) {
            output.warn(&warning);
            warned.push(warning);
        }
    };

    while !left.is_empty() {
        let state = state(domain);
        if state.as_deref().is_some_and(has_arrived) {
            for volume in std::mem::take(&mut left) {
                match takeover::run(&volume, false, at, runtime_dir, output).await {
                    Ok(()) => {}
                    Err(error) if matches!(error.downcast_ref(), Some(Refusal::InUse(_))) => {
                        outcome = Err(error)
                    }
                    Err(error) => {
                        warn(format!("takeover is tried again: {error:#}"));
                        left.push(volume);
                        tokio::time::sleep(RETRY_AFTER).await;
                    }
                }
            }
        } else {
            if state.is_none() {
                warn(format!("virsh domstate tells nothing, and is asked again: domain={domain}"));
            }
            tokio::time::sleep(ASK_EVERY).await;
        }
        left.retain(|volume| {
            [Kind::Nbd, Kind::Vhost]
                .iter()
                .any(|kind| status::turn_path(runtime_dir, *kind, volume).exists())
        });
    }
    outcome
}

fn state(domain: &str) -> Option<String> {
    let mut virsh = Command::new("virsh");
    virsh.env("LC_ALL", "C").args([
        "--connect",
        "qemu:///system",
        "domstate",
        "--reason",
        "--domain",
        domain,
    ]);
    output_of(&mut virsh, ANSWER_LIMIT)
        .map(|said| said.trim().to_owned())
        .filter(|state| !state.is_empty())
}

/// A guest that was paused before its migration counts as paused by the user once it has arrived.
fn has_arrived(state: &str) -> bool {
    state.starts_with("running ") || state == "paused (user)"
}
