//! Thousands of connections that ask for nothing, from a host that has not joined. Cluster and
//! flood are in namespaces of this test.

use anyhow::{Context, Result, ensure};
use rustix::net::{AddressFamily, SocketFlags, SocketType};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use serde_json::Value;
use spline_fault::retry;
use spline_fault::workload::{Workload, verify};
use spline_harness::cluster::configured;
use spline_harness::network::Namespace;
use spline_harness::{Export, Process, Tool, binaries, metrics, rounds, tempdir, tool};
use std::io::Write;
use std::net::{SocketAddr, TcpStream};
use std::path::Path;
use std::process::Command;

const MDS: &str = "192.0.2.1:6700";
const CHUNKSERVER: &str = "192.0.2.1:6800";
const VOLUME: &str = "disk";
const CONNECTIONS: usize = 5000;
/// Enough addresses to fill all 256 places, with 8 each.
const SOURCES: std::ops::Range<u8> = 100..150;
/// The 256 places, those who have just lost theirs, and the files that the load opens.
const DESCRIPTORS_MAX: usize = 600;
/// Less than the unfinished handshakes have sent, and five times what 256 of them take.
const GROWTH_KIB_MAX: u64 = 32 << 10;
/// Requests after which the load counts as served.
const SOME: u64 = 30;

fn spline(host: &Namespace, trust: &Path, arguments: &[&str]) -> Result<Value> {
    let mut command = Command::new(binaries::find("spline")?);
    command.args(arguments).arg("--json").env("SPLINE_MDS", MDS).env("SPLINE_TRUST_DIR", trust);
    retry(arguments[0], || host.within(|| tool::json(&mut command)))
}

/// The open descriptors of a server, and its memory in KiB.
fn usage(server: &Process) -> Result<(usize, u64)> {
    let id = server.id().context("not running")?;
    let status = std::fs::read_to_string(format!("/proc/{id}/status"))?;
    let memory =
        status.lines().find_map(|line| line.strip_prefix("RssAnon:")).context("no RssAnon")?;
    Ok((
        std::fs::read_dir(format!("/proc/{id}/fd"))?.count(),
        memory.trim_end_matches("kB").trim().parse()?,
    ))
}

/// Makes the connections, and checks meanwhile what they cost the server. Every second one begins a
/// handshake, the others are silent.
fn flood(server: &Process, address: SocketAddr) -> Result<Vec<TcpStream>> {
    let unfinished = [&[22, 3, 1, 64, 0][..], &[0; 16_000]].concat();
    let (mut held, (_, before)) = (Vec::new(), usage(server)?);

    for (number, source) in SOURCES.cycle().take(CONNECTIONS).enumerate() {
        let socket = rustix::net::socket_with(
            AddressFamily::INET,
            SocketType::STREAM,
            SocketFlags::CLOEXEC,
            None,
        )?;
        rustix::net::bind(&socket, &SocketAddr::from(([192, 0, 2, source], 0)))?;
        rustix::net::connect(&socket, &address)?;
        let mut stream = TcpStream::from(socket);
        if number % 2 == 1 {
            // The server may have closed already.
            let _ = stream.write_all(&unfinished);
        }
        held.push(stream);
        if held.len() % 100 == 0 {
            let (descriptors, memory) = usage(server)?;
            ensure!(
                descriptors < DESCRIPTORS_MAX,
                "{} has {descriptors} descriptors",
                server.name()
            );
            ensure!(
                memory < before + GROWTH_KIB_MAX,
                "{} grew from {before} to {memory} KiB",
                server.name()
            );
        }
    }
    Ok(held)
}

#[test]
fn five_thousand_idle_connections_take_little_memory_and_keep_no_host_out() -> Result<()> {
    let files = getrlimit(Resource::Nofile);
    setrlimit(Resource::Nofile, Rlimit { current: files.maximum, ..files })?;
    let (root, storage) = (tempdir()?, Namespace::with_switch()?);
    let (dir, guests, stranger) = (root.path(), storage.attach(2)?, storage.attach(3)?);
    let addresses = SOURCES
        .map(|source| format!("address add 192.0.2.{source}/24 dev eth0"))
        .collect::<Vec<_>>();
    std::fs::write(dir.join("addresses"), addresses.join("\n"))?;
    stranger.within(|| Tool::new("ip").args(["-batch"]).args([dir.join("addresses")]).run())?;

    let (home, storage_keys, guests_keys) =
        (dir.display(), dir.join("storage"), dir.join("guests"));
    let start = |host: &Namespace, keys: &Path, kind: &str, config: String| {
        std::fs::create_dir(dir.join(kind))?;
        let mut server = configured(
            dir,
            kind,
            &format!("spline-{kind}"),
            &format!("{config}\ntrust_dir = {keys:?}"),
        )?;
        host.within(|| server.start()).map(|()| server)
    };
    let config = format!(
        "data_dir = '{home}/mds'\n\
         listen = '{MDS}'\n\
         metrics_listen = '127.0.0.1:9000'\n\
         admin_socket = ''\n\
         copysets = 1\n\
         replicas = 1"
    );
    let mds = start(&storage, &storage_keys, "mds", config)?;
    let config = format!(
        "data_dir = '{home}/chunkserver'\n\
         listen = '{CHUNKSERVER}'\n\
         metrics_listen = '127.0.0.1:9001'\n\
         mds = ['{MDS}']\n\
         spare_chunks = 2\n\
         log_segment = '32M'"
    );
    let chunkserver = start(&storage, &storage_keys, "chunkserver", config)?;
    let invited = spline(&storage, &storage_keys, &["host", "add", "guests"])?;
    spline(
        &guests,
        &guests_keys,
        &["join", MDS, invited[0]["token"].as_str().context("no token")?],
    )?;
    let config =
        format!("link_socket = '{home}/gateway/link.sock'\nadmin_socket = ''\nmds = ['{MDS}']");
    let mut gateway = start(&guests, &guests_keys, "gateway", config)?;
    spline(&storage, &storage_keys, &["volume", "create", VOLUME, "1G"])?;
    let export = Export::start(dir, &dir.join("gateway/link.sock"), VOLUME, false)?;
    let load = Workload::shallow(2, &export, rounds::seed()?);
    load.wait_for_progress(SOME).with_context(|| gateway.log_tail())?;

    // A gateway that is restarted in the middle of a handshake hangs up by itself, which the server
    // counts too. No connection of the flood ends that way, because all are held open.
    let refusals = |port| {
        let (page, name) = (([127, 0, 0, 1], port).into(), "spline_connections_refused_total");
        storage.within(|| {
            let hung_up = metrics::sum(page, &format!("{name}{{reason=\"handshake\""))?;
            Ok(metrics::sum(page, name)? - hung_up)
        })
    };
    // The gateway may have called the chunkserver before that had loaded its certificate.
    let at_start = [(&mds, 9000, refusals(9000)?), (&chunkserver, 9001, refusals(9001)?)];

    let mut held = Vec::new();
    for (server, address) in [(&mds, MDS), (&chunkserver, CHUNKSERVER)] {
        held.push(stranger.within(|| flood(server, address.parse()?))?);
        // New connections get through too.
        guests.within(|| gateway.restart())?;
        load.wait_for_progress(SOME).with_context(|| gateway.log_tail())?;
    }
    for (server, port, before) in at_start {
        let refused = retry("all to be refused", || {
            let refused = refusals(port)? - before;
            ensure!(refused >= CONNECTIONS as f64, "{} has refused {refused}", server.name());
            Ok(refused)
        })?;
        ensure!(refused == CONNECTIONS as f64, "others were refused too: {}", server.log_tail());
        ensure!(
            server.log()?.lines().count() < CONNECTIONS / 10,
            "the flood fills the log: {}",
            server.log_tail()
        );
    }
    verify(&export.socket, VOLUME, &mut load.finish()?)
}
