//! What operators look at: `spline top`, `spline bench`, and the alert rules and the dashboard
//! in `integrations/monitoring/`.

mod bench;
mod prometheus;
mod rules;
mod terminal;
mod top;

use anyhow::Context;
use spline_harness::Export;
use spline_harness::nbd::Kind;
use std::path::PathBuf;

/// The directory with the files under test.
fn dir() -> PathBuf {
    spline_tidy::graph::root().join("integrations/monitoring")
}

fn read(name: &str) -> anyhow::Result<String> {
    std::fs::read_to_string(dir().join(name)).context(name.to_owned())
}

/// Starts a guest that repeats one request until its export ends.
fn keep_busy(export: &Export, kind: Kind, bytes: u32) -> anyhow::Result<()> {
    let mut client = export.connect()?;
    let data = vec![7; if kind == Kind::Write { bytes as usize } else { 0 }];
    client.succeed(kind, 0, bytes, &data)?;
    std::thread::spawn(move || while client.succeed(kind, 0, bytes, &data).is_ok() {});
    Ok(())
}
