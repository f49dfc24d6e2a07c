//! `spline`: the command line, and a whole cluster in one process to try Spline (`spline dev`).
//!
//! Knows: the calls of the control plane, nebd's flags and status files, enough NBD to verify an export, the libraries of the other
//! processes (for `dev` only), the cluster's client (for [`transfer`] only). Must never know: the data plane's protocols, raft, formats on disk.
//!
//! Modules in the order of a command: [`args`] → [`volume`], [`snapshot`], [`clone`], [`nbd`], [`vhost`], [`cluster`],
//! [`volume_backup`], [`schedule`], [`task`], [`libvirt`], [`host`], [`join`], [`authority`], [`audit`],
//! [`gateway`], [`top`], [`dev`] → [`confirm`] → [`service`] → [`mds`], [`limits`], [`device`], [`export`], [`nebd`], [`nbd_client`] →
//! [`shell`] → [`progress`], [`output`], [`exit`].

pub mod args;
pub mod audit;
pub mod authority;
pub mod backup;
pub mod clone;
pub mod cluster;
pub mod confirm;
pub mod dev;
pub mod device;
pub mod exit;
pub mod export;
pub mod gateway;
pub mod host;
pub mod join;
pub mod libvirt;
pub mod limits;
pub mod mds;
pub mod members;
pub mod nbd;
pub mod nbd_client;
pub mod nbd_tls;
pub mod nebd;
pub mod output;
pub mod progress;
mod reach;
pub mod schedule;
pub mod service;
pub mod shell;
pub mod snapshot;
mod systemd;
pub mod task;
pub mod top;
pub mod transfer;
pub mod vhost;
pub mod volume;
pub mod volume_backup;

use clap::CommandFactory;
use output::{Output, WrongUsage};
use spline_process::{VERSION, environment};
use std::process::ExitCode;

/// Exit status for wrong usage.
const WRONG_USAGE: u8 = 2;

/// Parses the command line and runs the command. Returns the exit status: 0 success, 1 failure, 2 wrong usage, or one of [`exit`].
pub fn main() -> ExitCode {
    let arguments: Vec<_> = std::env::args_os().collect();
    let json = arguments.iter().take_while(|argument| *argument != "--").any(|argument| argument == "--json");
    let cli: args::Cli = match environment::parse_from(arguments) {
        Ok(cli) => cli,
        Err(error) => return refuse(&error, json),
    };
    let output = Output { json: cli.global.json };
    let tells_why = tells_why(&cli.command);
    match run(cli, output) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) if error.is::<cluster::NotServing>() => ExitCode::from(cluster::NOT_SERVING),
        Err(error) => {
            output.fail(&error);
            match error.downcast_ref::<exit::Refused>() {
                Some(refused) if tells_why => refused.status().into(),
                _ if error.is::<WrongUsage>() => WRONG_USAGE.into(),
                _ => ExitCode::FAILURE,
            }
        }
    }
}

/// Whether a command has the statuses of [`exit`].
fn tells_why(command: &args::Command) -> bool {
    use args::Command::{Authority, Cluster, Dev, Host, Join, Mds, Status, Top, Volume};
    matches!(command, Volume(args::Volume::Transfer(_)))
        || !matches!(
            command,
            Volume(_)
                | Cluster(_)
                | Mds(_)
                | Host(_)
                | Join(_)
                | Authority(_)
                | Top(_)
                | Dev(_)
                | Status { .. }
        )
}

/// Reports wrong usage, or prints the help that was asked for.
fn refuse(error: &clap::Error, json: bool) -> ExitCode {
    match error.use_stderr() && json {
        true => Output { json }.fail(&anyhow::anyhow!(output::first_paragraph(&error.to_string()))),
        // If this can not be printed, neither can an error about it.
        false => _ = error.print(),
    }
    u8::try_from(error.exit_code()).unwrap_or(WRONG_USAGE).into()
}

fn run(cli: args::Cli, output: Output) -> anyhow::Result<()> {
    let mds = || reach::prepare(&cli.global);
    if let Some(volume) = exported(&cli.command) {
        transfer::warn_unless_raw(volume, output);
    }
    match cli.command {
        args::Command::Host(command) => block_on(host::run(command, &mds()?, output)),
        args::Command::Audit(wanted) => block_on(audit::run(wanted, &mds()?, output)),
        args::Command::Join(wanted) => block_on(join::run(wanted, &cli.global.trust_dir, output)),
        args::Command::Authority(command) => block_on(authority::run(command, &mds()?, output)),
        args::Command::Volume(command) => block_on(volume::run(command, &mds()?, output)),
        args::Command::Snapshot(command) => block_on(snapshot::run(command, &mds()?, output)),
        args::Command::Clones(command) => block_on(clone::run(command, &mds()?, output)),
        args::Command::Flatten(wanted) => block_on(task::flatten(wanted, &mds()?, output)),
        args::Command::Backup(command) => block_on(volume_backup::run(command, &mds()?, output)),
        args::Command::Task(command) => block_on(task::run(command, &mds()?, output)),
        args::Command::Cluster(command) => block_on(cluster::run(command, &mds()?, output)),
        args::Command::Status { wait, copysets } => {
            block_on(cluster::run(args::Cluster::Status { wait, copysets }, &mds()?, output))
        }
        args::Command::Mds(command) => block_on(members::run(command, &mds()?, output)),
        args::Command::Gateway(command) => block_on(gateway::run(command, output)),
        args::Command::Top(wanted) => block_on(top::run(wanted, &mds()?, output)),
        args::Command::Nbd(command) => nbd::run(command, output),
        args::Command::Vhost(command) => vhost::run(command, output),
        args::Command::Export(command) => export::command::run(command, output),
        args::Command::Libvirt(command) => libvirt::run(command, output),
        args::Command::Dev(wanted) => dev::run(&wanted, output),
        args::Command::Version => {
            output.print(&serde_json::json!({ "version": VERSION }), |_| format!("spline {VERSION}"))
        }
        args::Command::Completions { shell } => {
            let mut script = Vec::new();
            clap_complete::generate(shell, &mut args::Cli::command(), "spline", &mut script);
            output::write(&script)
        }
    }
}

/// The volume that a command begins to export. Not one that migrates: its file must not be read while another host writes it.
fn exported(command: &args::Command) -> Option<&str> {
    use args::Command::{Export, Nbd, Vhost};
    match command {
        Nbd(args::Nbd::Export(args::NbdExport { export, migrate: false, .. }))
        | Nbd(args::Nbd::Map(args::Map { export, .. }))
        | Vhost(args::Vhost::Export(args::VhostExport { export, migrate: false, .. })) => {
            Some(&export.volume)
        }
        Export(export::command::ExportCommand::Start(start)) if !start.migrate => Some(&start.volume),
        _ => None,
    }
}

/// Runs a short command, for which one thread is enough.
fn block_on(command: impl Future<Output = anyhow::Result<()>>) -> anyhow::Result<()> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let outcome = runtime.block_on(command);
    // Does not wait for a name that is still being resolved.
    runtime.shutdown_background();
    outcome
}
