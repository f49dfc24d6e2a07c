//! `make install`: the installed files, the units according to systemd, and the permissions of
//! users and sockets.

use super::host::{self, GATEWAY, NEBD};
use anyhow::{Context, ensure};
use spline_harness::binaries::INSTALLED;
use spline_harness::{ensure_contains, tool};
use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::process::Command;

/// Highest accepted score of `systemd-analyze security` for each service. The tool calls this "OK".
const EXPOSURE_MAX: f64 = 3.0;
/// The agent runs as root, to give orders to systemd and to ask disks for their health.
const AGENT_EXPOSURE_MAX: f64 = 4.0;

/// Every unit in `systemd/`, and an instance of each template.
fn units() -> anyhow::Result<Vec<String>> {
    let names = files(&host::repository().join("systemd"))?.into_iter();
    let names = names.map(|path| path.to_string_lossy().replace("@.", "@one."));
    Ok(names.filter(|name| name.starts_with("spline")).collect())
}

/// All files below `root`, relative to it.
fn files(root: &Path) -> anyhow::Result<BTreeSet<PathBuf>> {
    let (mut found, mut left) = (BTreeSet::new(), vec![root.to_owned()]);
    while let Some(dir) = left.pop() {
        for entry in std::fs::read_dir(dir)? {
            let path = entry?.path();
            if path.is_dir() {
                left.push(path);
            } else {
                found.insert(path.strip_prefix(root)?.to_owned());
            }
        }
    }
    Ok(found)
}

#[test]
fn installing_again_keeps_the_configuration_and_uninstalling_leaves_nothing_else()
-> anyhow::Result<()> {
    let root = tempfile::tempdir()?;
    host::make("install", root.path())?;
    let all = files(root.path())?;
    for name in INSTALLED {
        ensure!(all.contains(&Path::new("usr/bin").join(name)), "{name} {all:?}");
    }
    ensure!(all.contains(Path::new("usr/share/spline/monitoring/alerts.yml")), "{all:?}");
    let config = root.path().join("etc/spline/gateway.toml");
    std::fs::write(&config, "mds = []\n")?;
    host::make("install", root.path())?;
    ensure!(
        std::fs::read_to_string(&config)? == "mds = []\n",
        "a configuration is never overwritten"
    );
    ensure!(files(root.path())? == all, "the second installation leaves nothing of its own");
    host::make("uninstall", root.path())?;
    let left = files(root.path())?;
    ensure!(left.iter().all(|path| path.starts_with("etc/spline")) && !left.is_empty(), "{left:?}");
    Ok(())
}

/// Loads a config of needrestart, and prints those of the further arguments that it would restart.
const RESTARTED_BY_NEEDRESTART: &str = r#"
    our %nrconf;
    do(shift);
    my %rules = %{$nrconf{override_rc}};
    for my $unit (@ARGV) {
        print "$unit\n" unless grep { $unit =~ /$_/ && !$rules{$_} } keys %rules;
    }"#;

#[test]
fn needrestart_may_restart_none_of_the_services() -> anyhow::Result<()> {
    let root = tempfile::tempdir()?;
    host::make("install", root.path())?;
    let mut services = units()?;
    services.retain(|unit| unit.ends_with(".service"));
    ensure!(services.iter().any(|unit| unit == GATEWAY), "{services:?}");

    let mut perl = Command::new("perl");
    perl.args(["-e", RESTARTED_BY_NEEDRESTART]);
    perl.arg(root.path().join("etc/needrestart/conf.d/spline.conf"));
    let restarted = tool::run(perl.args(services).arg("cron.service"))?;
    ensure!(restarted.trim() == "cron.service", "{restarted}");
    Ok(())
}

#[test]
fn the_units_are_right_and_confined() -> anyhow::Result<()> {
    let machine = host::installed()?;
    let units = units()?;
    ensure!(units.iter().any(|unit| unit == GATEWAY), "{units:?}");

    let said = machine
        .run("sh", &["-c", &format!("systemd-analyze --man=no verify {} 2>&1", units.join(" "))])?;
    ensure!(said.trim().is_empty(), "{said}");

    for unit in units.iter().filter(|unit| unit.ends_with(".service")) {
        let said = machine.run("systemd-analyze", &["--no-pager", "security", unit])?;
        let overall = said
            .lines()
            .find_map(|line| line.split_once("exposure level for "))
            .context("a summary")?;
        let level: f64 = overall.1.split_whitespace().nth(1).context("a level")?.parse()?;
        let max = if unit == "spline-agent.service" { AGENT_EXPOSURE_MAX } else { EXPOSURE_MAX };
        ensure!(level < max, "{said}");
    }
    // If a new gateway is killed because it uses too much memory, the old one must survive.
    ensure!(machine.property(GATEWAY, "OOMPolicy")? == "continue");

    for (program, config) in [
        ("spline-gateway", "gateway.toml"),
        ("spline-mds", "mds.toml"),
        ("spline-worker", "worker.toml"),
        ("spline-fileserver", "fileserver.toml"),
        ("spline-api", "api.toml"),
        ("spline-nvme", "nvme.toml"),
        ("spline-agent", "agent.toml"),
        ("spline-chunkserver", "chunkserver/disk0.toml.example"),
        ("spline-nebd", "nebd/guest0.toml.example"),
    ] {
        machine.run(program, &["--config", &format!("/etc/spline/{config}"), "--print-config"])?;
    }
    machine.finish();
    Ok(())
}

#[test]
fn each_process_is_its_own_user_and_sockets_are_for_their_groups() -> anyhow::Result<()> {
    let machine = host::with_a_guest()?;
    for (path, wanted) in [
        ("/run/spline/gateway.sock", "spline:spline 660"),
        ("/run/spline/admin.sock", "spline:spline 666"),
        ("/run/spline/nebd/first.sock", "spline-nebd:spline-nebd 660"),
        ("/run/spline/nebd/second.vhost.sock", "spline-nebd:spline-nebd 660"),
        ("/etc/spline/worker.toml", "root:root 600"),
        ("/var/lib/spline/images", "spline:spline 750"),
        ("/var/lib/spline/trust", "spline:spline 755"),
    ] {
        let found = machine.run("stat", &["--format=%U:%G %a", path])?;
        ensure!(found.trim() == wanted, "path={path} found={found} wanted={wanted}");
    }

    for (unit, wanted) in [(GATEWAY, "spline"), (NEBD, "spline-nebd")] {
        let process = format!("/proc/{}", host::main_pid(&machine, unit)?);
        let found = machine.run("stat", &["--format=%U", &process])?;
        ensure!(found.trim() == wanted, "unit={unit} user={found}");
        // Within its unit, the gateway may renew the host's key, and nebd does not even see it.
        let right = if unit == GATEWAY { "-w" } else { "! -x" };
        let test = format!(
            "nsenter --mount={process}/ns/mnt setpriv --reuid={wanted} test {right} \
             /var/lib/spline/trust"
        );
        machine.run("sh", &["-c", &test])?;
    }

    // nebd also confines itself, which the unit must allow.
    ensure_contains(&machine.journal(NEBD)?, "seccomp=true")?;
    machine.finish();
    Ok(())
}
