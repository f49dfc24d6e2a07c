//! Plain NBD serves other hosts only on request, and with a warning.

use anyhow::{Context, ensure};
use serde_json::Value;
use spline_harness::network::Namespace;
use spline_harness::{Rig, Tool, binaries};
use std::io::Read;
use std::net::TcpStream;
use std::process::{Command, Output};

/// A volume whose export ends with the test.
struct Disk {
    rig: Rig,
    volume: String,
}

impl Disk {
    fn nbd(&self, verb: &str, flags: &[&str]) -> anyhow::Result<Output> {
        let mut command = Command::new(binaries::find("spline")?);
        command
            .env("SPLINE_GATEWAY", self.rig.gateway_socket())
            .env("SPLINE_RUNTIME_DIR", self.rig.dir());
        Ok(command.args(["nbd", verb, &self.volume, "--json"]).args(flags).output()?)
    }
}

impl Drop for Disk {
    fn drop(&mut self) {
        let _ = self.nbd("rm", &[]);
    }
}

#[test]
fn other_hosts_need_allow_insecure() -> anyhow::Result<()> {
    let server = Namespace::with_switch()?;
    let other = server.attach(2)?;
    let rig = Rig::file()?;
    let disk = Disk { volume: rig.create("disk", 1 << 20)?, rig };

    server.within(|| {
        for address in ["0.0.0.0:10809", "[::]:10809", "192.0.2.1:10809"] {
            let refused = disk.nbd("export", &["--tcp", address])?;
            let said = format!("{refused:?}");
            let helps = ["--allow-insecure", "docs/guides/nbd-tls.md", address]
                .iter()
                .all(|word| said.contains(word));
            ensure!(!refused.status.success() && helps, "{said}");
        }
        for (address, warns) in [("127.0.0.1:10809", false), ("0.0.0.0:10809", true)] {
            disk.nbd("rm", &[])?;
            let started = disk.nbd("export", &["--tcp", address, "--allow-insecure"])?;
            ensure!(started.status.success(), "{started:?}");
            let told: Value = serde_json::from_slice(&started.stdout)?;
            let log = std::fs::read_to_string(told["log"].as_str().context("no log")?)?;
            for said in [log, String::from_utf8(started.stderr)?] {
                ensure!(said.contains("nothing is encrypted") == warns, "{said}");
            }
        }
        let _client = other.within(|| {
            ensure!(
                Tool::new("nbdinfo").args(["--size", "nbd://192.0.2.1"]).run()?.trim() == "1048576"
            );
            let mut client = TcpStream::connect("192.0.2.1:10809")?;
            client.read_exact(&mut [0; 18])?;
            Ok(client)
        })?;
        let removed: Value = serde_json::from_slice(&disk.nbd("rm", &[])?.stdout)?;
        ensure!(removed["clients"] == 1, "{removed}");
        Ok(())
    })
}
