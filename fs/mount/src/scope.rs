//! Gives the processes of a mount a scope of systemd. Then a logout does not kill them, and a
//! shutdown unmounts, waits for the last changes, and only then stops servers and network.
//!
//! Called by the command. Must not know what the processes do.

use crate::mount_point::{TYPE, output_of};
use std::fs;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

const AFTER: [&str; 5] = [
    "network.target",
    "network-online.target",
    "spline.target",
    "spline-mds.service",
    "spline-fileserver.service",
];
/// How long a shutdown waits for the last changes. It covers the takeover by another file server.
const STOP_LIMIT: Duration = Duration::from_secs(30);

/// Whether systemd sees this process's mounts and pids, and takes its orders.
pub(crate) fn is_available() -> bool {
    let namespace = |process, kind| fs::read_link(format!("/proc/{process}/ns/{kind}")).ok();
    rustix::process::geteuid().is_root()
        && Path::new("/run/systemd/system").exists()
        && fs::read_to_string("/proc/1/comm").is_ok_and(|name| name.trim() == "systemd")
        && ["mnt", "pid"].iter().all(|kind| namespace("1", kind) == namespace("self", kind))
}

/// Does not wait for the scope: during a boot it starts only after the units in [`AFTER`].
pub(crate) fn create(name: &str, dir: &Path, pids: [u32; 2]) -> anyhow::Result<()> {
    // Records `_netdev`. A local mount comes before all services, which would make a cycle.
    let record = ["--fake", "--internal-only", "--no-canonicalize", "-o", "_netdev", "-t", TYPE];
    output_of(Command::new("mount").args(record).arg(name).arg(dir))?;

    let escape = ["--path", "--suffix=mount"];
    let mount_unit = output_of(Command::new("systemd-escape").args(escape).arg(dir))?;
    let list = ["show", "--property=Id", "--value", "spline-chunkserver@*"];
    let chunkservers = output_of(Command::new("systemctl").args(list))?;
    let after: Vec<&str> = chunkservers.split_whitespace().chain(AFTER).collect();

    let [first, second] = pids.map(|pid| pid.to_string());
    let description = format!("Spline file system {name} on {}", dir.display());
    let properties: [&[&str]; _] = [
        &["OOMPolicy", "s", "continue"],
        &["Description", "s", &description],
        &["PIDs", "au", "2", &first, &second],
        &["Before", "as", "1", &mount_unit],
        &["CollectMode", "s", "inactive-or-failed"],
        &["TimeoutStopUSec", "t", &STOP_LIMIT.as_micros().to_string()],
    ];
    let start = |properties: &[&[&str]]| {
        let mut call = Command::new("busctl");
        call.args(["call", "--", "org.freedesktop.systemd1", "/org/freedesktop/systemd1"]);
        call.args(["org.freedesktop.systemd1.Manager", "StartTransientUnit", "ssa(sv)a(sa(sv))"]);
        call.args([&format!("spline-mount-{first}.scope"), "fail"]);
        call.arg((properties.len() + 1).to_string()).args(properties.concat());
        call.args(["After", "as", &after.len().to_string()]).args(&after);
        output_of(call.arg("0")).map(drop)
    };

    // Before systemd 253, scopes have no `OOMPolicy`, and always continue.
    start(&properties).or_else(|_| start(&properties[1..]))
}
