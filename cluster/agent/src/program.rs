//! Runs a program of the host, such as `mkfs.ext4`, with a time limit: its disk may hang.

use anyhow::{Context, anyhow, ensure};
use std::process::{Output, Stdio};
use std::time::Duration;
use tokio::process::Command;

/// For programs that only look. They take milliseconds.
pub const LOOK_LIMIT: Duration = Duration::from_secs(30);
/// `su` and cron leave these out of `PATH`.
const ADMIN_PATH: &str = ":/usr/local/sbin:/usr/sbin:/sbin";

/// Runs a program with its arguments. It may fail.
pub async fn attempt(line: &[&str], limit: Duration) -> anyhow::Result<Output> {
    let (program, arguments) = line.split_first().context("no program")?;
    let mut path = std::env::var_os("PATH").unwrap_or_else(|| "/usr/bin:/bin".into());
    path.push(ADMIN_PATH);
    let mut command = Command::new(program);
    command.args(arguments).env("PATH", path).stdin(Stdio::null()).kill_on_drop(true);

    let ended = tokio::time::timeout(limit, command.output()).await;
    let ended = ended.map_err(|_| anyhow!("{} has not ended within {limit:?}", line.join(" ")))?;
    ended.with_context(|| format!("can not run {program}, is it installed?"))
}

/// Runs a program, which must succeed. Returns its standard output.
pub async fn run(line: &[&str], limit: Duration) -> anyhow::Result<String> {
    let ended = attempt(line, limit).await?;
    let said = String::from_utf8_lossy(&ended.stderr);
    ensure!(ended.status.success(), "{} has failed: {}", line.join(" "), said.trim());
    Ok(String::from_utf8_lossy(&ended.stdout).trim_end().to_owned())
}

/// The end of a unit's log; empty if it can not be read.
pub async fn last_log_lines(unit: &str) -> String {
    let line = ["journalctl", "--no-pager", "--output=cat", "--lines=5", "--unit", unit];
    run(&line, LOOK_LIMIT).await.unwrap_or_default()
}

/// One property of a unit of systemd.
pub async fn property(unit: &str, name: &str) -> anyhow::Result<String> {
    run(&["systemctl", "show", "--value", "--property", name, "--", unit], LOOK_LIMIT).await
}

/// Whether a unit has started, and runs.
pub async fn is_active(unit: &str) -> anyhow::Result<bool> {
    Ok(property(unit, "ActiveState").await? == "active")
}

/// Whether a unit starts at boot.
pub async fn is_enabled(unit: &str) -> anyhow::Result<bool> {
    Ok(property(unit, "UnitFileState").await? == "enabled")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_program_that_fails_hangs_or_is_missing_is_named() {
        for (line, limit, said) in [
            (["sh", "-c", "echo no disk >&2; exit 1"], LOOK_LIMIT, "has failed: no disk"),
            (["sleep", "1", "600"], Duration::ZERO, "sleep 1 600 has not ended"),
            (["mkfs.nothing", "-q", "a"], LOOK_LIMIT, "mkfs.nothing, is it installed"),
        ] {
            let error = run(&line, limit).await.expect_err(said).to_string();
            assert!(error.contains(said), "{error}");
        }
    }
}
