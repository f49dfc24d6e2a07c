//! `spline vhost …`: the spelling of earlier releases for `spline export … --vhost`, without a
//! service of systemd. The help does not list it.

use crate::exports;
use crate::exports::nebd::status::{self, Kind};
use crate::exports::nebd::{Exposure, Listen, VhostDevice};
use crate::exports::vhost_disk::{Disk, QemuArguments};
use crate::flags::{Export, RuntimeDir};
use crate::ui::output::Output;
use clap::{Args, Subcommand};
use serde::Serialize;
use spline_process::config::path;
use std::net::SocketAddr;
use std::path::PathBuf;

/// What `vhost export` prints.
#[derive(Serialize)]
struct ExportReport {
    volume: String,
    socket: PathBuf,
    queues: u16,
    pid: u32,
    log: PathBuf,
    /// Address of the metrics page.
    #[serde(skip_serializing_if = "Option::is_none")]
    metrics: Option<SocketAddr>,
    #[serde(flatten)]
    qemu: QemuArguments,
}

/// Executes one command on exports.
///
/// # Errors
/// Why the export does not serve, or the status files can not be read.
pub(crate) fn run(command: VhostCommand, output: Output) -> anyhow::Result<()> {
    match command {
        VhostCommand::Export(args) => {
            let exported = export(args)?;
            if !output.json {
                eprint!("{}", exported.qemu.hint());
                exported
                    .metrics
                    .iter()
                    .for_each(|address| eprintln!("metrics: http://{address}/metrics"));
            }
            output.print(&exported, |exported| format!("{}\n", exported.socket.display()))
        }
        VhostCommand::Rm { volume, dir } => output.print(
            &exports::remove(Kind::Vhost, &volume, &dir.runtime_dir)?,
            exports::RemovedExport::line,
        ),
        VhostCommand::Ls(RuntimeDir { runtime_dir }) => output
            .print(&status::read_all(&runtime_dir, Kind::Vhost)?, |found| {
                exports::list(found, &runtime_dir)
            }),
        VhostCommand::Xml(args) => crate::commands::libvirt::disk_xml::vhost(&args, output),
    }
}

fn export(args: VhostExportFlags) -> anyhow::Result<ExportReport> {
    let known = exports::known(Kind::Vhost, &args.export)?;
    let socket = match (args.socket, known.as_ref().and_then(|export| export.sockets.first())) {
        (Some(path), _) => std::path::absolute(path)?,
        (None, Some(last)) => PathBuf::from(last),
        (None, None) => exports::default_socket(&args.export, Kind::Vhost)?,
    };

    // A guest that has lost its disk must find the same device again.
    let dead = known.filter(|export| !export.alive);
    let (queues, serial) =
        dead.map(|export| (export.queues, export.content.serial)).unwrap_or_default();
    let queues = args.queues.max(queues.unwrap_or_default());
    let device = VhostDevice {
        socket: socket.clone(),
        queues,
        threads: args.threads,
        serial: args.serial.or(serial),
    };

    let (spec, export) = exports::start(args.export, Listen::Vhost(device), Exposure::ThisHost)?;
    let disk = Disk { volume: &spec.volume, socket: &socket, queues };
    Ok(ExportReport {
        qemu: QemuArguments::of(&disk),
        queues,
        pid: export.pid,
        metrics: export.metrics,
        volume: spec.volume.clone(),
        log: spec.log,
        socket: socket.clone(),
    })
}

/// Commands on vhost-user-blk exports.
#[derive(Subcommand, Debug)]
pub(crate) enum VhostCommand {
    /// Start a nebd process that serves a volume to a virtual machine, wait until it is ready, and
    /// print the path of its socket. The arguments for QEMU are printed on standard error
    #[command(after_help = "Examples:\n  \
                            spline vhost export disk0\n  \
                            spline vhost export disk0 --socket /tmp/disk0.vhost --queues 8 \
                            --serial root")]
    Export(VhostExportFlags),
    /// Stop the nebd process that serves a volume. Its guest's disk stops answering; the volume is
    /// not deleted
    #[command(after_help = "Example:\n  spline vhost rm disk0")]
    Rm {
        /// The volume, as `vhost ls` shows it
        volume: String,
        #[command(flatten)]
        dir: RuntimeDir,
    },
    /// List the exports of this host
    #[command(after_help = "Example:\n  spline vhost ls")]
    Ls(RuntimeDir),
    /// Print the elements that libvirt's domain XML needs for an export
    #[command(after_help = "Example:\n  spline vhost xml disk0 --target vdb")]
    Xml(crate::commands::libvirt::disk_xml::DiskXmlFlags),
}

/// What to export to a virtual machine, and how.
#[derive(Args, Debug)]
pub(crate) struct VhostExportFlags {
    /// What every export has.
    #[command(flatten)]
    pub(crate) export: Export,
    /// Listen on this unix socket (default: one in the runtime directory)
    #[arg(long, value_name = "PATH", value_parser = path::parser())]
    pub(crate) socket: Option<PathBuf>,
    /// Number of queues that the guest may use; one for each of its processors is best
    #[arg(
        long,
        default_value_t = 4,
        value_name = "COUNT",
        value_parser = clap::value_parser!(u16).range(1..=16)
    )]
    pub(crate) queues: u16,
    /// Number of threads that serve the queues (default: one for each processor, at most 4)
    #[arg(long, value_name = "COUNT", value_parser = clap::value_parser!(u16).range(1..=16))]
    pub(crate) threads: Option<u16>,
    /// Serial number that the guest sees, at most 20 characters (default: the volume's name)
    #[arg(long, value_name = "TEXT")]
    pub(crate) serial: Option<String>,
}
