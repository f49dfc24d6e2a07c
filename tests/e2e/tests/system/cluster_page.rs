//! Runs the commands of docs/install/cluster.md. They name ports, so they get a network namespace
//! of their own.

use anyhow::{Context, ensure};
use spline_harness::binaries;
use spline_harness::network::Namespace;
use std::path::Path;
use std::process::Command;

/// Time limit in seconds. The commands need far less.
const LIMIT: &str = "240";
const BINARIES: [&str; 7] = [
    "spline",
    "spline-mds",
    "spline-chunkserver",
    "spline-gateway",
    "spline-nebd",
    "spline-worker",
    "spline-nbds",
];

/// The shell blocks of a page, in order.
fn blocks(page: &str) -> Vec<String> {
    let mut blocks = Vec::new();
    for part in page.split("\n```sh\n").skip(1) {
        blocks.extend(part.split("\n```").next().map(str::to_owned));
    }
    blocks
}

#[test]
fn the_page_works_as_written() -> anyhow::Result<()> {
    let page = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../docs/install/cluster.md");
    let blocks = blocks(&std::fs::read_to_string(page)?);
    let (build, rest) = blocks.split_first().context("shell blocks")?;
    // Skip the build: the binaries under test exist already, in another directory.
    ensure!(build.lines().count() == 2 && build.starts_with("make build"), "{build}");
    ensure!(rest.len() == 7, "{rest:?}");

    let mut path = Vec::new();
    for name in BINARIES {
        path.push(binaries::find(name)?.parent().context("a directory")?.to_owned());
    }
    path.extend(std::env::split_paths(&std::env::var_os("PATH").unwrap_or_default()));

    let dir = tempfile::tempdir()?;
    // Remove everything, whichever command fails.
    let script = format!(
        "trap 'spline nbd rm disk0 || true; kill $(jobs -p)' EXIT\n{}\ntrap - EXIT",
        rest.join("\n")
    );
    let mut shell = Command::new("timeout");
    shell
        .args([LIMIT, "bash", "-euc", &script])
        .env("PATH", std::env::join_paths(path)?)
        .env("TMPDIR", dir.path())
        // Another gateway may use the default address.
        .env("SPLINE_GATEWAY_ADMIN", "none")
        .env_remove("SPLINE_MDS")
        .env_remove("SPLINE_GATEWAY")
        .env_remove("SPLINE_RUNTIME_DIR");
    let output = Namespace::with_switch()?.within(|| Ok(shell.output()?))?;

    let said = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
    ensure!(output.status.success(), "{} {said}", output.status);
    for wanted in
        ["copysets healthy", "export-size: 10737418240", "read 65536/65536", "export removed"]
    {
        ensure!(said.contains(wanted), "lacks {wanted:?}: {said}");
    }
    Ok(())
}
