//! `spline export …`: serves volumes to guests and NBD clients. Each command may be repeated.
//!
//! Called by `main`. Must not know how an export's process is run.

use crate::commands::libvirt::disk_xml;
use crate::exports::nbd_client::NbdAddress;
use crate::exports::nebd::status::{self, ExportStatus, Kind};
use crate::exports::nebd::{Exposure, Listen, VhostDevice};
use crate::exports::vhost_disk::{Disk, QemuArguments};
use crate::exports::{client_count, guest_export, takeover};
use crate::flags;
use crate::flags::value;
use crate::flags::{GatewayAddress, RuntimeDir};
use crate::ui::exit_status::{HELP, help_with_example};
use crate::ui::output::Output;
use crate::ui::shell_quoting::quoted;
use clap::{Args, Subcommand};
use serde::Serialize;
use spline_process::config::path;
use std::net::SocketAddr;
use std::path::PathBuf;

/// Commands on exports.
#[derive(Subcommand, Debug)]
pub(crate) enum ExportCommand {
    /// Make sure that a volume is exported, and print its socket or URI. Under systemd the export
    /// is a service of its own, which is restarted after a crash. What is left of an earlier guest
    /// or migration is replaced
    #[command(after_help = format!("Examples:\n  \
                                    spline export start disk0 --vhost --at-boot    for QEMU\n  \
                                    spline export start disk0                      NBD\n  \
                                    spline export start disk0 --tcp 127.0.0.1:10809\n  \
                                    spline export start disk0 --vhost --migrate\n\n\
                                    {HELP}"))]
    Start(Start),
    /// Make sure that a volume is not exported. Refused while a client is connected
    #[command(after_help = help_with_example("spline export stop disk0"))]
    Stop {
        /// The volume
        #[arg(value_parser = value::exported)]
        volume: String,
        /// Stop it although clients are connected
        #[arg(long)]
        force: bool,
        /// Where the exports are.
        #[command(flatten)]
        dir: RuntimeDir,
    },
    /// Give a volume to the export that waits for it. The source of the migration can not write
    /// afterwards, so do this only when the guest runs on this host
    #[command(after_help = help_with_example("spline export take-over disk0"))]
    TakeOver {
        /// The volume
        #[arg(value_parser = value::exported)]
        volume: String,
        /// Do not wait for the source to give the volume up; only if its host is switched off
        #[arg(long)]
        force: bool,
        /// Where to ask.
        #[command(flatten)]
        at: GatewayAddress,
        /// Where the exports are.
        #[command(flatten)]
        dir: RuntimeDir,
    },
    /// List the NBD and vhost-user-blk exports of this host
    #[command(after_help = "Example:\n  spline export ls --json")]
    Ls(RuntimeDir),
    /// Print the elements that libvirt's domain XML needs for an export
    #[command(after_help = "Example:\n  spline export xml disk0 --vhost --target vdb --hook")]
    Xml {
        #[command(flatten)]
        disk: disk_xml::DiskXmlFlags,
        /// A vhost-user-blk disk instead of NBD
        #[arg(long)]
        vhost: bool,
    },
}

/// What to export, and how.
#[derive(Args, Debug)]
pub(crate) struct Start {
    #[command(flatten)]
    pub(crate) export: flags::Export,
    /// Also start the export at each boot, until `export stop`
    #[arg(long, conflicts_with_all = ["migrate", "user"])]
    at_boot: bool,
    /// Listen on this unix socket (default: one in the runtime directory)
    #[arg(long, value_name = "PATH", value_parser = path::parser())]
    socket: Option<PathBuf>,
    /// Serve NBD on this TCP address instead; only on loopback, unless --allow-insecure is given
    #[arg(long, value_name = "ADDR", conflicts_with_all = ["socket", "vhost"])]
    tcp: Option<SocketAddr>,
    /// Accept any address in --tcp. Whoever reaches the port can use the volume, unencrypted; for
    /// TLS see docs/guides/nbd-tls.md
    #[arg(long, requires = "tcp")]
    allow_insecure: bool,
    /// Serve a vhost-user-blk disk instead of NBD. The arguments for QEMU are printed on standard
    /// error
    #[arg(long)]
    vhost: bool,
    /// Number of queues that the guest may use
    #[arg(
        long,
        requires = "vhost",
        default_value_t = 4,
        value_name = "COUNT",
        value_parser = clap::value_parser!(u16).range(1..=16)
    )]
    queues: u16,
    /// Number of threads that serve the queues (default: one for each processor, at most 4)
    #[arg(
        long,
        requires = "vhost",
        value_name = "COUNT",
        value_parser = clap::value_parser!(u16).range(1..=16)
    )]
    threads: Option<u16>,
    /// Serial number that the guest sees, at most 20 characters (default: the volume's name)
    #[arg(long, requires = "vhost", value_name = "TEXT")]
    serial: Option<String>,
}

/// What `export start` prints.
#[derive(Serialize)]
struct StartReport {
    /// Unless it listens on TCP.
    socket: Option<PathBuf>,
    /// For NBD.
    uri: Option<String>,
    #[serde(flatten)]
    qemu: Option<QemuArguments>,
    #[serde(flatten)]
    running: guest_export::RunningExport,
}

/// What `export stop` prints.
#[derive(Serialize)]
struct StopReport {
    volume: String,
    /// False if there was no export.
    stopped: bool,
}

/// An entry of `export ls`.
#[derive(Serialize)]
struct ListEntry<'a> {
    #[serde(flatten)]
    export: &'a ExportStatus,
    clients: usize,
}

/// Executes one command.
///
/// # Errors
/// Why the export is not as asked.
pub(crate) fn run(command: ExportCommand, output: Output) -> anyhow::Result<()> {
    match command {
        ExportCommand::Start(args) => {
            let started = start(args, output)?;
            if let Some(qemu) = started.qemu.as_ref().filter(|_| !output.json) {
                eprint!("{}", qemu.hint());
            }
            if let (Some(uri), Some(_), false) = (&started.uri, &started.socket, output.json) {
                eprintln!("NBD clients take: {}", quoted(uri));
            }
            output.print(&started, |StartReport { socket, uri, .. }| match socket {
                Some(socket) => socket.display().to_string(),
                None => uri.clone().unwrap_or_default(),
            })
        }
        ExportCommand::Xml { disk, vhost: true } => disk_xml::vhost(&disk, output),
        ExportCommand::Xml { disk, vhost: false } => disk_xml::nbd(&disk, output),
        ExportCommand::Stop { volume, force, dir } => {
            let mut stopped = false;
            for kind in [Kind::Nbd, Kind::Vhost] {
                stopped |= guest_export::stop_for_good(kind, &volume, &dir.runtime_dir, force)?;
            }
            let what = if stopped { "export stopped" } else { "not exported" };
            output.print(&StopReport { volume, stopped }, |report| {
                format!("{what}: volume={}", report.volume)
            })
        }
        ExportCommand::TakeOver { volume, force, at, dir } => {
            crate::commands::block_on(takeover::run(&volume, force, &at, &dir.runtime_dir, output))
        }
        ExportCommand::Ls(RuntimeDir { runtime_dir }) => {
            let mut found = status::read_every(&runtime_dir)?;
            found.retain(|export| export.kind != Kind::Device);
            let connections = client_count::Connections::default();
            let listed: Vec<_> = found
                .iter()
                .map(|export| ListEntry { export, clients: connections.of(export) })
                .collect();
            output.print(&listed, |_| crate::exports::list(&found, &runtime_dir))
        }
    }
}

fn start(args: Start, output: Output) -> anyhow::Result<StartReport> {
    let Start { export, at_boot, socket, tcp, allow_insecure, vhost, queues, threads, serial } =
        args;
    let path = || match &socket {
        Some(path) => Ok(std::path::absolute(path)?),
        None => {
            crate::exports::default_socket(&export, if vhost { Kind::Vhost } else { Kind::Nbd })
        }
    };
    let (socket, listen) = match tcp {
        Some(address) => (None, Listen::Nbd(NbdAddress::Tcp(address))),
        None if vhost => {
            let device = VhostDevice { socket: path()?, queues, threads, serial };
            (Some(device.socket.clone()), Listen::Vhost(device))
        }
        None => (Some(path()?), Listen::Nbd(NbdAddress::Unix(path()?))),
    };
    if tcp.is_some_and(|address| !address.ip().is_loopback()) && allow_insecure {
        output.warn("whoever reaches the port can use the volume, and nothing is encrypted");
    }

    let mut spec = crate::exports::spec(export, listen)?;
    let reach = if allow_insecure { Exposure::Insecure } else { Exposure::ThisHost };
    let running = match at_boot {
        true => guest_export::start_at_boot(&spec, reach)?,
        false => guest_export::start(&spec, guest_export::Guest::MayRun, reach)?,
    };

    // The chosen port replaces port 0.
    if let Some(address) = running.tcp_address().filter(|_| tcp.is_some()) {
        spec.listen = Listen::Nbd(address);
    }
    let qemu = socket
        .as_deref()
        .filter(|_| vhost)
        .map(|socket| QemuArguments::of(&Disk { volume: &spec.volume, socket, queues }));
    Ok(StartReport { socket, uri: (!vhost).then(|| spec.address()), qemu, running })
}
