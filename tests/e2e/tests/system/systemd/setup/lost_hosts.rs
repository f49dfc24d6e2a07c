//! Two of three hosts are destroyed under fio, and `spline cluster recover` leads
//! to a healthy cluster on new ones. Each step must be named by a message before it.

use super::super::host::LIMIT;
use super::console::Console;
use super::hosts::{self, Host, Hosts};
use super::rolling_upgrade::load_in_mount;
use anyhow::{Context, ensure};
use spline_harness::{metrics, wait_until};
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread::JoinHandle;
use std::time::Instant;

const FIO: &str = "--name=try --ioengine=nbd --rw=randwrite --bs=16k --iodepth=8 --size=256M \
                   --io_size=4M --verify=crc32c --randrepeat=0 --verify_state_save=0";

/// `hosts` are the README's cluster, and two more.
pub(super) fn lose_and_replace_two(hosts: &mut Hosts) -> anyhow::Result<()> {
    let first = &hosts.all[0];
    first.sh("seq 99999 >/tmp/a && truncate -s 1M /tmp/a && spline volume load /tmp/a cold")?;
    first.sh("spline volume create unwritten 1G && spline fs create shared 2G")?;
    wait_until_closed_volumes_are_logged(first)?;
    let (console, mut mount) = (Console::open(first)?, load_in_mount(first, "mount")?);
    let fio = Fio::start(first)?;
    fio.wait_for_round()?;
    // From then on, the first host has every acknowledged write.
    hosts.all[1].machine.power_off()?;
    fio.wait_for_round()?;
    hosts.all[2].machine.power_off()?;

    let [first, _, _, new @ ..] = &hosts.all[..] else { anyhow::bail!("five hosts") };
    let outage = ["No news from the cluster", "spline cluster recover", "silent", "Space used"];
    console.shows(first, "overview", &outage, "two-lost-hosts")?;
    recover(first)?;
    fio.wait_for_round()?;
    mount.wait_for_beats(3)?;
    console.shows(first, "overview", &["Guests can write"], "recovered")?;

    replace_hosts(first, new)?;
    mount.finish()?;
    fio.finish()
}

/// Only what the leader has logged of the replicas' progress outlives it.
fn wait_until_closed_volumes_are_logged(host: &Host) -> anyhow::Result<()> {
    const SERIES: &str = r#"spline_mds_commands_total{command="salvage""#;
    wait_until("all replicas to have the closed volumes", LIMIT, || {
        let status = host.json("status")?;
        let mut all = status["chunkservers"].as_array().context("a list")?.iter();
        Ok(all.all(|server| server["has_closed_volumes"] == true).then_some(()))
    })?;

    let logged = || host.network.within(|| metrics::sum("192.0.2.11:9701".parse()?, SERIES));
    let before = logged()?;
    wait_until("that to be logged", LIMIT, || Ok((logged()? > before).then_some(())))
}

/// fio, which writes and verifies in rounds until its first error.
struct Fio {
    rounds: Arc<AtomicU64>,
    stop: Arc<AtomicBool>,
    thread: JoinHandle<anyhow::Result<()>>,
}

impl Fio {
    fn start(host: &Host) -> anyhow::Result<Self> {
        let socket = host.machine.path(host.sh("spline export start disk0")?.trim());
        let uri = format!("--uri=nbd+unix:///?socket={}", socket.display());
        let (rounds, stop) = (Arc::new(AtomicU64::new(0)), Arc::new(AtomicBool::new(false)));

        let (done, is_over) = (Arc::clone(&rounds), Arc::clone(&stop));
        let thread = std::thread::spawn(move || {
            while !is_over.load(Ordering::Acquire) {
                let ended = Command::new("fio").args(FIO.split(' ')).arg(&uri).output()?;
                ensure!(ended.status.success(), "{ended:?}");
                done.fetch_add(1, Ordering::Release);
            }
            Ok(())
        });
        Ok(Self { rounds, stop, thread })
    }

    /// Until a whole round has begun and ended.
    fn wait_for_round(&self) -> anyhow::Result<()> {
        let wanted = self.rounds.load(Ordering::Acquire) + 2;
        wait_until("fio to go on", LIMIT, || {
            let has_ended = self.thread.is_finished();
            Ok((has_ended || self.rounds.load(Ordering::Acquire) >= wanted).then_some(()))
        })
    }

    fn finish(self) -> anyhow::Result<()> {
        self.wait_for_round()?;
        self.stop.store(true, Ordering::Release);
        self.thread.join().ok().context("the thread has panicked")?
    }
}

/// Waits until a command, which may fail, says these words. Returns all that it says.
fn wait_for_advice(host: &Host, command: &str, words: &str) -> anyhow::Result<String> {
    let said = wait_until(words, LIMIT, || {
        let said = host.sh(&format!("{command} 2>&1 || true"))?;
        ensure!(said.contains(words), "{said}");
        Ok(Some(said))
    })?;
    println!("$ {command}\n{said}");
    Ok(said)
}

fn run(host: &Host, command: &str) -> anyhow::Result<String> {
    let said = host.sh(&format!("{command} 2>&1"))?;
    println!("$ {command}\n{said}");
    Ok(said)
}

fn recover(host: &Host) -> anyhow::Result<()> {
    const COMMAND: &str = "spline cluster recover host2 host3";
    wait_for_advice(host, "spline status", "spline mds status")?;
    wait_for_advice(host, "spline mds status", "spline cluster recover")?;
    wait_for_advice(host, "spline cluster recover", COMMAND)?;
    host.refuses("spline cluster recover host2 --yes", "needs no restore")?;
    host.refuses("spline cluster recover host1 host2 --yes", "this host is among")?;
    host.unchanged(|| wait_for_advice(host, COMMAND, &format!("{COMMAND} --yes")))?;

    wait_for_advice(host, COMMAND, "add --stopped-at-once")?;

    let begun = Instant::now();
    let said = run(host, &format!("{COMMAND} --stopped-at-once --yes"))?;
    println!("the recovery took {:.1?}", begun.elapsed());
    ensure!(said.contains("intact") && !said.contains("unknown") && !said.contains("not intact"));
    run(host, &format!("{COMMAND} --yes"))?;
    host.sh("spline volume save cold /tmp/b && cmp /tmp/a /tmp/b")?;
    host.sh("spline export start unwritten").map(drop)
}

fn replace_hosts(first: &Host, new: &[Host]) -> anyhow::Result<()> {
    wait_for_advice(first, "spline status", "in a zone that lacks a replica")?;
    let invitations = run(first, "spline host add host4 host5 --start")?;
    for (host, name) in new.iter().zip(["host4", "host5"]) {
        run(host, hosts::invitation(&invitations, name)?)?;
        run(host, "spline disk add /dev/sdb")?;
    }
    run(first, "spline status --wait 5min")?;

    wait_until("three metadata servers, and no warning", LIMIT, || {
        first.sh("spline host rm host2 --lost && spline host rm host3 --lost")?;
        let status = first.json("status")?;
        let servers = status["chunkservers"].as_array().map(Vec::len);
        ensure!(servers == Some(3) && status["warnings"] == serde_json::json!([]), "{status}");
        Ok((first.sh("spline mds status")?.matches("follower").count() == 2).then_some(()))
    })?;
    run(first, "spline status && spline volume ls").map(drop)
}
