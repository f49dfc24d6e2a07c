//! Runs other programs.

use crate::status::internal;
use std::process::{Output, Stdio};
use tokio::process::Command;
use tonic::Status;

/// Runs a program to its end. There is no time limit: one that waits for a device can not be
/// killed, and must keep the next attempt away. The kubelet reports the wait in the pod's events.
pub(crate) async fn output(command: &mut Command) -> Result<Output, Status> {
    let output = command.stdin(Stdio::null()).output().await;
    output.map_err(|error| internal(format!("can not run {}: {error}", name(command))))
}

/// As [`output`], for a program that must succeed. Returns what it has printed.
pub(crate) async fn run(command: &mut Command) -> Result<String, Status> {
    let output = output(command).await?;
    text(command, &output)
}

/// What a program has printed, or its complaint. Arguments are left out: mount flags may be secret.
pub(crate) fn text(command: &Command, output: &Output) -> Result<String, Status> {
    if output.status.success() {
        return Ok(String::from_utf8_lossy(&output.stdout).trim().to_owned());
    }
    let said = String::from_utf8_lossy(&output.stderr);
    Err(internal(format!("{} has failed ({}): {}", name(command), output.status, said.trim())))
}

fn name(command: &Command) -> String {
    command.as_std().get_program().to_string_lossy().into_owned()
}
