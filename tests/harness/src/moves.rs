//! `spline volume move` at the gateway of a [`Rig`].

use crate::cluster::START_LIMIT;
use crate::{Rig, binaries, tool, wait_until};
use anyhow::ensure;
use serde_json::Value;
use std::process::{Child, Command, Stdio};

/// The command with the arguments in `line`.
///
/// # Errors
/// If there is no such program.
pub fn command(rig: &Rig, line: &str) -> anyhow::Result<Command> {
    let arguments = Vec::from_iter(["volume", "move"].into_iter().chain(line.split(' ')));
    if let Rig::Cluster(cluster) = rig {
        return cluster.command(&arguments);
    }
    let mut command = Command::new(binaries::find("spline")?);
    command.args(arguments).args(["--json", "--admin", &rig.gateway_admin().to_string()]);
    Ok(command)
}

/// Runs it.
///
/// # Errors
/// What it says.
pub fn run(rig: &Rig, line: &str) -> anyhow::Result<Value> {
    tool::json(&mut command(rig, line)?)
}

/// Starts it in the background.
///
/// # Errors
/// If it can not be started.
pub fn spawn(rig: &Rig, line: &str) -> anyhow::Result<Child> {
    Ok(command(rig, line)?.stdout(Stdio::null()).spawn()?)
}

/// Waits until the gateway's newest move has this state, and returns it.
///
/// # Errors
/// The state that it has instead.
pub fn until(rig: &Rig, state: &str) -> anyhow::Result<Value> {
    wait_until(state, START_LIMIT, || {
        let status = rig.gateway_status()?;
        let newest = status["moves"].as_array().and_then(|moves| moves.last());
        ensure!(newest.is_some_and(|it| it["state"] == state), "{status}");
        Ok(newest.cloned())
    })
}

/// The name of a file in the rig's directory, as a volume.
pub fn file(rig: &Rig, name: &str) -> String {
    format!("file:{}/{name}.img", rig.dir().display())
}
