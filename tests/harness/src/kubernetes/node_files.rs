//! Prepares what every node finds in its `/var`: programs, settings, and images that are unpacked
//! already, which would take an emulated node minutes.

use super::scripts;
use crate::{Tool, binaries};
use anyhow::Context;
use std::path::Path;

/// The image of the binaries under test, on every node.
pub const IMAGE: &str = concat!("spline:", env!("CARGO_PKG_VERSION"));
/// An image with BusyBox, fio and kubectl, on every node. Without a command it waits for SIGTERM.
pub const WORKLOAD_IMAGE: &str = "workload:1";

/// Fills `var` in the cluster's directory. The first run needs the network.
pub(super) fn prepare(dir: &Path) -> anyhow::Result<()> {
    let repository = concat!(env!("CARGO_MANIFEST_DIR"), "/../..");
    let driver = binaries::find("spline-csi")?;
    let bin_dir = driver.parent().context("a binary lies in a directory")?;
    Tool::new("make")
        .args(["-C", repository, "image"])
        .args([format!("BIN_DIR={}", bin_dir.display())])
        .args([format!("IMAGE={}/spline.tar", dir.display())])
        .run()?;

    // In these namespaces, containerd ends with the script and leaves no mount.
    Tool::new("unshare")
        .args(["--mount", "--net", "--pid", "--kill-child", "--mount-proc", "sh"])
        .args([&scripts::path("node_files.sh"), repository, WORKLOAD_IMAGE])
        .within(dir)
        .run()
        .map(drop)
}
