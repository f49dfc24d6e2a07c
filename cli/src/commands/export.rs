//! `spline export …`: repeatable commands for programs that start, stop and migrate guests.
//!
//! Called by `main`. Must not know how an export's process is run.

use crate::exports::nbd_client::NbdAddress;
use crate::exports::nebd::status::{self, ExportStatus, Kind};
use crate::exports::nebd::{Listen, VhostDevice};
use crate::exports::{client_count, guest_export, takeover};
use crate::flags;
use crate::flags::value;
use crate::flags::{GatewayAddress, Host, RuntimeDir};
use crate::ui::exit_status::{HELP, help_with_example};
use crate::ui::output::Output;
use clap::{Args, Subcommand};
use serde::Serialize;
use spline_process::config::path;
use std::path::PathBuf;

/// Commands on the exports of guests.
#[derive(Subcommand, Debug)]
pub(crate) enum ExportCommand {
    /// Make sure that a volume is exported, and print its socket. Under systemd the export is a
    /// service of its own, which is restarted after a crash. What is left of an earlier guest or
    /// migration is replaced
    #[command(after_help = format!("Examples:\n  \
                                    spline export start disk0\n  \
                                    spline export start disk0 --at-boot\n  \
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
}

/// What to export, and how.
#[derive(Args, Debug)]
pub(crate) struct Start {
    /// The volume; VOLUME@SNAPSHOT, which is read-only; or file:/abs/path for a file that the
    /// gateway may serve
    #[arg(value_parser = value::exported)]
    pub(crate) volume: String,
    /// Refuse writes
    #[arg(long)]
    read_only: bool,
    #[arg(long, conflicts_with = "read_only", help = flags::MIGRATE)]
    pub(crate) migrate: bool,
    /// Also start the export at each boot, until `export stop`
    #[arg(long, conflicts_with = "migrate")]
    at_boot: bool,
    /// Listen on this unix socket (default: one in the runtime directory)
    #[arg(long, value_name = "PATH", value_parser = path::parser())]
    socket: Option<PathBuf>,
    /// Serve a vhost-user-blk disk instead of NBD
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
    /// Serial number that the guest sees, at most 20 characters (default: the volume's name)
    #[arg(long, requires = "vhost", value_name = "TEXT")]
    serial: Option<String>,
    #[command(flatten)]
    host: Host,
}

/// What `export start` prints.
#[derive(Serialize)]
struct StartReport {
    socket: PathBuf,
    /// For NBD.
    uri: Option<String>,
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
            output.print(&start(args)?, |started| started.socket.display().to_string())
        }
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
            let listed: Vec<_> = found
                .iter()
                .map(|export| ListEntry { export, clients: client_count::count(export) })
                .collect();
            output.print(&listed, |_| crate::exports::list(&found, &runtime_dir))
        }
    }
}

fn start(args: Start) -> anyhow::Result<StartReport> {
    let Start { volume, read_only, migrate, at_boot, socket, vhost, queues, serial, host } = args;
    let export = flags::Export { migrate, ..host.export(&volume, read_only) };
    let socket = match socket {
        Some(path) => std::path::absolute(path)?,
        None => {
            crate::exports::default_socket(&export, if vhost { Kind::Vhost } else { Kind::Nbd })?
        }
    };
    let listen = if vhost {
        Listen::Vhost(VhostDevice { socket: socket.clone(), queues, threads: None, serial })
    } else {
        Listen::Nbd(NbdAddress::Unix(socket.clone()))
    };
    let spec = crate::exports::spec(export, listen)?;
    let running = if at_boot {
        guest_export::start_at_boot(&spec)
    } else {
        guest_export::start(&spec, guest_export::Guest::MayRun)
    }?;
    Ok(StartReport { socket, uri: (!vhost).then(|| spec.address()), running })
}
