//! Typing errors of users: no data is lost, and one sentence says what to type instead.

use anyhow::ensure;
use spline_harness::{Dev, ensure_contains};
use std::io::Write;
use std::process::{Command, Stdio};
use tempfile::TempDir;

/// Runs a command that must end with `status`, and types `typed`. Returns its only line on standard
/// error.
fn sentence(command: &mut Command, status: i32, typed: &str) -> anyhow::Result<String> {
    let command = command.env("RUST_BACKTRACE", "1").stdin(Stdio::piped()).stdout(Stdio::piped());
    let mut child = command.stderr(Stdio::piped()).spawn()?;
    if let Some(mut input) = child.stdin.take() {
        // The command may not have asked a question.
        let _ = input.write_all(typed.as_bytes());
    }
    let output = child.wait_with_output()?;
    let said = String::from_utf8_lossy(&output.stderr).into_owned();
    ensure!(
        output.status.code() == Some(status),
        "{command:?} {} wanted={status}\n{said}",
        output.status
    );
    ensure!(said.trim_end().lines().count() == 1, "no sentence: {command:?}\n{said}");
    Ok(said)
}

#[test]
fn a_volume_is_deleted_only_by_who_says_so() -> anyhow::Result<()> {
    let dir = TempDir::new()?;
    let dev = Dev::start(dir.path())?;
    dev.spline(&["volume", "create", "precious", "1G"])?;
    for typed in ["n\n", "y\n", ""] {
        let said = sentence(dev.command()?.args(["volume", "rm", "precious"]), 2, typed)?;
        ensure!(said.contains("--yes") && said.contains("volume=precious"), "{said}");
    }
    ensure!(dev.spline(&["volume", "info", "precious"])?["name"] == "precious");
    dev.spline(&["volume", "rm", "precious", "--yes"])?;
    let said = sentence(dev.command()?.args(["volume", "info", "precious"]), 1, "")?;
    ensure_contains(&said, "precious")
}

#[test]
fn wrong_addresses_are_named_as_such() -> anyhow::Result<()> {
    let dir = TempDir::new()?;
    let dev = Dev::start(dir.path())?;
    let (mds, gateway) = (dev.fact("mds")?, dev.fact("gateway_admin")?);
    let properties: serde_json::Value = serde_json::from_str(&dev.said)?;
    let page = properties["metrics"][0]
        .as_str()
        .unwrap_or_default()
        .trim_end_matches("/metrics")
        .to_owned();
    let page = page.trim_start_matches("http://");

    let volumes =
        |address: &str| sentence(dev.command()?.args(["volume", "ls", "--mds", address]), 1, "");
    let gateways = |address: &str| {
        sentence(dev.command()?.args(["gateway", "status", "--admin", address]), 1, "")
    };
    for (said, why, address) in [
        (volumes(&gateway)?, "another service of Spline", gateway.as_str()),
        (gateways(&mds)?, "another service of Spline", &mds),
        (volumes(page)?, "web page", page),
        (gateways(page)?, "web page", page),
    ] {
        ensure!(said.contains(why) && said.contains(address), "lacks {why:?} or {address}: {said}");
    }

    // The socket is that of an export, not of a gateway.
    let socket = dev.socket()?.to_string_lossy().into_owned();
    let said =
        sentence(dev.command()?.args(["nbd", "export", "disk1", "--gateway", &socket]), 1, "")?;
    ensure_contains(&said, &socket)
}
