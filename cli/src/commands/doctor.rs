//! `spline doctor`: checks this host and its way to the others. Changes nothing.
//!
//! Called by `main`. Every check ends in time, and one that can not be made says so.

mod bundle;
mod fallbacks;
mod findings;
mod fstab;
mod host;
mod network;
mod peers;
mod processes;
mod rdma;
mod storage;

use crate::flags::{Global, RuntimeDir};
use crate::ui::output::Output;
use anyhow::ensure;
use findings::Findings;
use spline_process::config::path;
use std::path::PathBuf;

/// What to do besides the checks.
#[derive(clap::Args, Debug)]
pub(crate) struct Doctor {
    /// Also write the findings, the cluster's status, and this host's settings and logs to a new
    /// tar.gz file. It has no keys, but the names of hosts and volumes. Needs root
    #[arg(long, value_name = "FILE", value_parser = path::parser())]
    bundle: Option<PathBuf>,
    #[command(flatten)]
    runtime: RuntimeDir,
}

/// Makes all checks, and prints what they have found.
///
/// # Errors
/// If one has found a problem, or the bundle can not be written.
pub(crate) async fn run(args: Doctor, global: &Global, output: Output) -> anyhow::Result<()> {
    if let Some(path) = &args.bundle {
        bundle::ensure_possible(path)?;
    }

    let mut findings = Findings::default();
    host::check(&global.trust_dir, &mut findings).await;
    storage::check(&mut findings).await;
    fallbacks::check(args.runtime.runtime_dir, &mut findings).await;
    fstab::check(&mut findings);
    peers::check(global, &mut findings).await;
    output.print(&findings, Findings::describe)?;

    if let Some(path) = &args.bundle {
        bundle::write(path, &findings, global).await?;
    }
    ensure!(findings.problems() == 0, "checks that have found a problem: {}", findings.problems());
    Ok(())
}
