//! `spline vhost …`
//!
//! Called by `main`. Must not know the vhost-user protocol or nebd's flags; [`attach`] knows what QEMU and libvirt want, [`qemu`]
//! which QEMU there is.

pub mod attach;
pub mod qemu;

use crate::args;
use crate::exports;
use crate::exports::nebd::status::{self, Kind};
use crate::exports::nebd::{Listen, VhostDevice};
use crate::ui::output::Output;
use crate::ui::shell::quoted;
use attach::Disk;
use serde::Serialize;
use std::net::SocketAddr;
use std::path::PathBuf;

/// What `vhost export` prints.
#[derive(Serialize)]
struct Exported {
    volume: String,
    socket: PathBuf,
    queues: u16,
    pid: u32,
    log: PathBuf,
    /// Address of the metrics page.
    #[serde(skip_serializing_if = "Option::is_none")]
    metrics: Option<SocketAddr>,
    /// QEMU's arguments for the disk.
    qemu: Vec<String>,
    /// QEMU's arguments for guest memory that the export's process can map; `SIZE` stands for the guest's memory size.
    qemu_memory: Vec<String>,
}

/// Carries out one command on exports.
///
/// # Errors
/// Why the export does not serve, or the status files can not be read.
pub fn run(command: args::Vhost, output: Output) -> anyhow::Result<()> {
    match command {
        args::Vhost::Export(wanted) => {
            let version = qemu::installed();
            let exported = export(wanted, version)?;
            if !output.json {
                eprint!("{}", hint(&exported, version));
                exported.metrics.iter().for_each(|address| eprintln!("metrics: http://{address}/metrics"));
            }
            output.print(&exported, |exported| format!("{}\n", exported.socket.display()))
        }
        args::Vhost::Rm { volume, runtime_dir } => {
            output.print(&exports::remove(Kind::Vhost, &volume, &runtime_dir)?, exports::Removed::line)
        }
        args::Vhost::Ls { runtime_dir } => output
            .print(&status::read_all(&runtime_dir, Kind::Vhost)?, |found| exports::list(found, &runtime_dir)),
        args::Vhost::Xml(wanted) => crate::commands::libvirt::print::vhost(&wanted, output),
    }
}

fn export(wanted: args::VhostExport, version: Option<qemu::Version>) -> anyhow::Result<Exported> {
    let known = exports::known(Kind::Vhost, &wanted.export)?;
    let socket = match wanted.socket {
        Some(path) => std::path::absolute(path)?,
        None => exports::default_vhost(&wanted.export, known.as_ref())?,
    };
    // A guest that has lost its disk must find the same device again.
    let dead = known.filter(|export| !export.alive);
    let (queues, serial) = dead.map(|export| (export.queues, export.serial)).unwrap_or_default();
    let queues = wanted.queues.max(queues.unwrap_or_default());
    let device = VhostDevice {
        socket: socket.clone(),
        queues,
        threads: wanted.threads,
        serial: wanted.serial.or(serial),
    };
    let (spec, export) = exports::start(wanted.export, Listen::Vhost(device), wanted.migrate)?;
    let disk = Disk { volume: &spec.volume, socket: &socket, queues };
    Ok(Exported {
        qemu: disk.qemu(qemu::reconnect(version)),
        qemu_memory: attach::qemu_memory(),
        queues,
        pid: export.pid,
        metrics: export.metrics,
        volume: spec.volume.clone(),
        log: spec.log,
        socket: socket.clone(),
    })
}

fn hint(exported: &Exported, version: Option<qemu::Version>) -> String {
    let line = |arguments: &[String]| {
        arguments.iter().map(|argument| quoted(argument)).collect::<Vec<_>>().join(" ")
    };
    let (memory, disk) = (line(&exported.qemu_memory), line(&exported.qemu));
    let unknown = match version {
        Some(_) => "",
        None => "(no QEMU found here; from version 9.2 on, write reconnect-ms=1000 instead of reconnect=1)\n",
    };
    format!("qemu-system-{} … -m SIZE {memory} \\\n  {disk}\n{unknown}", std::env::consts::ARCH)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_line_for_qemu_can_be_pasted_whatever_the_socket_is_called() {
        let socket = PathBuf::from("/run/a b/it's $HOME.sock");
        let disk = Disk { volume: "disk0", socket: &socket, queues: 4 };
        let exported = Exported {
            volume: "disk0".into(),
            queues: 4,
            pid: 1,
            log: PathBuf::new(),
            metrics: None,
            qemu: disk.qemu("reconnect=1"),
            qemu_memory: attach::qemu_memory(),
            socket: socket.clone(),
        };
        // The shell's own words, one a line, in place of QEMU.
        let pasted = format!("printf '%s\\n' {}", hint(&exported, Some((7, 2))));
        let said = std::process::Command::new("sh").args(["-c", &pasted]).output().expect("runs");
        let words = String::from_utf8(said.stdout).expect("text");
        let wanted = [exported.qemu_memory, exported.qemu].concat().join("\n");
        assert!(words.ends_with(&format!("\n{wanted}\n")), "{words}");
    }
}
