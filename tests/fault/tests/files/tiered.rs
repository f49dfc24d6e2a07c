//! The fixture with a tier, in which all data is cold at once.

use crate::fixture::{Fixture, spline};
use anyhow::{Context, Result, ensure};
use serde_json::Value;
use spline_fault::workload::RECOVERY_LIMIT;
use spline_harness::{Cluster, wait_calmly};

pub(crate) const TURN_ON: &str = "fs tier shared --store cold --after 0 --keep 1s";

/// What `spline fs info` tells of the tier of `shared`.
#[derive(Debug)]
pub(crate) struct Usage {
    pub(crate) hot_bytes: u64,
    pub(crate) cold_bytes: u64,
    pub(crate) stored_bytes: u64,
    pub(crate) dead_bytes: u64,
    pub(crate) objects: u64,
}

pub(crate) fn usage(cluster: &Cluster) -> Result<Usage> {
    let told = &spline(cluster, "fs info shared")?["tier"]["usage"];
    let number = |name: &str| told[name].as_u64().with_context(|| format!("no {name}: {told}"));
    Ok(Usage {
        hot_bytes: number("hot_bytes")?,
        cold_bytes: number("cold_bytes")?,
        stored_bytes: number("stored_bytes")?,
        dead_bytes: number("dead_bytes")?,
        objects: number("objects")?,
    })
}

impl Fixture {
    pub(crate) fn wait_for_usage(&self, holds: impl Fn(&Usage) -> bool) -> Result<Usage> {
        wait_calmly("the tier to do its work", RECOVERY_LIMIT, || {
            let usage = usage(&self.cluster)?;
            ensure!(holds(&usage), "{usage:?}");
            Ok(Some(usage))
        })
    }

    /// Returns when no cache has any data.
    pub(crate) fn make_cold(&mut self) -> Result<Usage> {
        let usage = self.wait_for_usage(|usage| usage.hot_bytes == 0)?;
        for mount in [&self.a, &self.b] {
            crate::fixture::shell(mount.path(), &format!("sync .; {DROP_PAGES}"))?;
        }
        self.server.restart().map(|()| usage)
    }

    /// Waits until the status warns of the tier with these words, and with the name of its store.
    pub(crate) fn wait_for_warning(&self, words: &str) -> Result<()> {
        wait_calmly("a warning", RECOVERY_LIMIT, || {
            let status = self.cluster.command(&["status"])?.output()?;
            let warnings = serde_json::from_slice::<Value>(&status.stdout)?["warnings"].to_string();
            ensure!(warnings.contains("backup store cold") && warnings.contains(words), warnings);
            Ok(Some(()))
        })
    }
}

/// Of the files below the working directory.
const DROP_PAGES: &str = "find . -type f -exec dd if={} iflag=nocache count=0 status=none ';'";
