//! `spline nbd …`
//!
//! Called by `main`. Must not know the NBD protocol or nebd's flags.

pub mod map;
pub mod tls;

use crate::args;
use crate::exports;
use crate::exports::nbd_client::NbdAddress;
use crate::exports::nebd::status::{self, ExportStatus, Kind};
use crate::exports::nebd::{Listen, Reach};
use crate::ui::output::Output;
use serde::Serialize;
use serde::ser::SerializeSeq;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

/// What `nbd export` prints.
#[derive(Serialize)]
struct Exported {
    volume: String,
    uri: String,
    pid: u32,
    log: PathBuf,
    /// Address of the metrics page.
    #[serde(skip_serializing_if = "Option::is_none")]
    metrics: Option<SocketAddr>,
}

/// What `nbd ls` prints: one list as JSON, two tables as text.
struct Found {
    exports: Vec<ExportStatus>,
    devices: Vec<map::Listed>,
}

impl Serialize for Found {
    fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let mut list = serializer.serialize_seq(Some(self.exports.len() + self.devices.len()))?;
        self.exports.iter().try_for_each(|export| list.serialize_element(export))?;
        self.devices.iter().try_for_each(|device| list.serialize_element(device))?;
        list.end()
    }
}

/// Carries out one command on exports.
///
/// # Errors
/// Why the export does not serve, or the status files can not be read.
pub fn run(command: args::Nbd, output: Output) -> anyhow::Result<()> {
    match command {
        args::Nbd::Export(wanted) => {
            let exported = export(wanted)?;
            // Standard output contains only the URI, for scripts.
            if let Some(address) = exported.metrics.filter(|_| !output.json) {
                eprintln!("metrics: http://{address}/metrics");
            }
            output.print(&exported, |exported| format!("{}\n", exported.uri))
        }
        args::Nbd::Rm { volume, runtime_dir } => {
            output.print(&exports::remove(Kind::Nbd, &volume, &runtime_dir)?, exports::Removed::line)
        }
        args::Nbd::Map(args::Map { export, device }) => {
            output.print(&map::map(export, device)?, |mapped| mapped.device.clone())
        }
        args::Nbd::Unmap { target, force, runtime_dir } => {
            output.print(&map::unmap(&target, force, &runtime_dir)?, map::Unmapped::line)
        }
        args::Nbd::UnmapAll { until_stuck, runtime_dir } => {
            let patience = until_stuck.map(|seconds| Duration::from_secs(seconds.into()));
            let unmapped = map::unmap_all(patience, &runtime_dir)?;
            output.print(&unmapped, |all| all.iter().map(map::Unmapped::line).collect())
        }
        args::Nbd::MapAll(wanted) => map::map_all(wanted, output),
        args::Nbd::Client(command) => crate::commands::nbd::tls::client(command, output),
        args::Nbd::Certify(wanted) => crate::commands::nbd::tls::certify(wanted, output),
        args::Nbd::Xml(wanted) => crate::commands::libvirt::print::nbd(&wanted, output),
        args::Nbd::Ls { runtime_dir } => {
            let found = Found {
                exports: status::read_all(&runtime_dir, Kind::Nbd)?,
                devices: map::list(&runtime_dir)?,
            };
            output.print(&found, |found| match (found.exports.is_empty(), found.devices.is_empty()) {
                (_, true) => exports::list(&found.exports, &runtime_dir),
                (true, false) => map::table(&found.devices),
                _ => map::table(&found.devices) + "\n" + &exports::list(&found.exports, &runtime_dir),
            })
        }
    }
}

fn export(wanted: args::NbdExport) -> anyhow::Result<Exported> {
    let listen = match (wanted.tcp, wanted.socket) {
        (Some(address), _) => NbdAddress::Tcp(address),
        (None, Some(path)) => NbdAddress::Unix(std::path::absolute(path)?),
        (None, None) => exports::default_nbd(&wanted.export)?,
    };
    let reach = if wanted.allow_insecure { Reach::Insecure } else { Reach::ThisHost };
    let spec = exports::spec(wanted.export, Listen::Nbd(listen), wanted.migrate)?;
    let (spec, export) = exports::start_within(spec, reach)?;
    for address in export.nbd_addresses() {
        if let NbdAddress::Tcp(address) = address
            && !address.ip().is_loopback()
        {
            eprintln!(
                "warning: whoever reaches the port can use the volume, and nothing is encrypted; for TLS see docs/nbd-tls.md: \
                 address={address}"
            );
        }
    }
    let uri = match &spec.listen {
        // An existing export may have a name other than the volume's.
        Listen::Nbd(address) if !export.export.is_empty() => address.uri(&export.export),
        _ => spec.place(),
    };
    let pid = export.pid;
    Ok(Exported { uri, pid, volume: spec.volume, log: spec.log, metrics: export.metrics })
}
