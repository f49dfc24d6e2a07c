//! `spline dev --check`, which `make check` runs.

use anyhow::ensure;
use spline_harness::{binaries, ensure_contains, tool};
use std::process::Command;
use tempfile::TempDir;

#[test]
fn the_check_finds_what_the_check_before_wrote() -> anyhow::Result<()> {
    binaries::find("spline-nebd")?;
    let dir = TempDir::new()?;
    let check = || {
        tool::run(
            Command::new(binaries::find("spline")?)
                .args(["dev", "--check", "--dir"])
                .arg(dir.path()),
        )
    };
    ensure!(check()?.contains("all data is as written"));
    ensure_contains(&check()?, "found what the check before wrote")
}
