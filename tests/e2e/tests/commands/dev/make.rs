//! `make demo` and `make install`, with paths as people type them.

use anyhow::ensure;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::Command;
use tempfile::TempDir;

#[test]
fn the_demonstration_runs_wherever_the_build_lies() -> anyhow::Result<()> {
    let dir = TempDir::new()?;
    let target = dir.path().join("a b");
    std::fs::create_dir_all(target.join("release"))?;
    // A replacement for `spline` that only prints its arguments. The build itself is tested elsewhere.
    let program = target.join("release/spline");
    std::fs::write(&program, "#!/bin/sh\necho \"called: $*\"\n")?;
    std::fs::set_permissions(&program, PermissionsExt::from_mode(0o755))?;
    let output = Command::new("make")
        .args(["demo", "CARGO=true", "DEV=--check"])
        .current_dir(Path::new(env!("CARGO_MANIFEST_DIR")).join("../.."))
        .env("CARGO_TARGET_DIR", &target)
        .env_remove("MAKEFLAGS")
        .output()?;
    let said = String::from_utf8_lossy(&output.stdout);
    ensure!(said.contains("called: dev --check"), "{said}{}", String::from_utf8_lossy(&output.stderr));
    Ok(())
}

#[test]
fn a_home_that_the_shell_has_not_filled_in_is_refused() -> anyhow::Result<()> {
    let dir = TempDir::new()?;
    for name in [
        "spline",
        "spline-mds",
        "spline-chunkserver",
        "spline-gateway",
        "spline-nebd",
        "spline-worker",
        "spline-nbds",
    ] {
        std::fs::write(dir.path().join(name), "")?;
        std::fs::set_permissions(dir.path().join(name), PermissionsExt::from_mode(0o755))?;
    }
    let makefile = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../Makefile");
    for target in ["install", "uninstall"] {
        for path in ["DESTDIR=~/pkg", "PREFIX=~/.local"] {
            let mut make = Command::new("make");
            make.arg("-f").arg(&makefile).args([target, "BIN_DIR=.", "DESTDIR=pkg", path]);
            let output = make.current_dir(dir.path()).env_remove("MAKEFLAGS").output()?;
            let said = String::from_utf8_lossy(&output.stdout);
            ensure!(!output.status.success() && said.contains(path) && said.contains("$HOME"), "{said}");
            ensure!(!dir.path().join("~").exists() && !dir.path().join("pkg").exists(), "{path}");
        }
    }
    Ok(())
}
