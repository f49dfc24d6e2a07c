//! What TLS costs an NBD client on loopback: `spline-nbds` against plain NBD over TCP, and against
//! nbdkit with TLS.
//!
//! Called by `main`. The client is the harness's, because fio's nbd engine takes no certificates.

use crate::fio::{self, Measurement, WORKLOADS, Workload};
use crate::report::{self, Series};
use crate::{cpu, load};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use spline_harness::cluster::START_LIMIT;
use spline_harness::nbd::Kind;
use spline_harness::nbds::Nbds;
use spline_harness::nbds::client::{Client, request};
use spline_harness::{Process, Rig, ports, wait_until};
use std::io::{Read, Write};
use std::net::SocketAddr;
use std::path::Path;
use std::time::{Duration, Instant};

/// Size of the volume.
const SPAN: u64 = 256 << 20;
/// Time of one workload on one server, in all rounds together. There are twenty such pairs.
const TIME: Duration = Duration::from_secs(3);

/// A way to the volume.
struct AccessPath {
    name: &'static str,
    address: SocketAddr,
    has_tls: bool,
    /// The processes whose time counts, with that of their children.
    pids: Vec<Option<u32>>,
}

/// Measures both engines, in a little more than a minute. Returns a section of the report.
///
/// # Errors
/// If a server does not start, or a request fails.
pub fn section(rounds: u32) -> anyhow::Result<String> {
    let file = table(&Rig::file_with("file_io = \"buffered\"\n")?, rounds)?;
    let cluster = table(&crate::exports::Engine::Cluster.start()?, rounds)?;
    Ok(format!(
        "\n\
         ## NBD over TLS\n\n\
         One connection on loopback, whose client encrypts on the same processors. CPU time is \
         that of nebd and spline-nbds, or of nbdkit.\n\n\
         A volume of a cluster:\n\
         {cluster}\n\
         A file in the page cache:\n\
         {file}"
    ))
}

fn table(rig: &Rig, rounds: u32) -> anyhow::Result<String> {
    let (mut server, free) = (Nbds::new(rig.dir().join("nbds"))?, ports::free(2)?);
    let keys = server.add("bench", &["--write", "*"])?;
    server.start(&[])?;
    let export = server.serve(rig, "disk", SPAN, &format!("listen_tcp = \"{}\"", free[0]))?;
    fio::prefill(&export.uri(), SPAN)?;

    let nbdkit = export
        .volume
        .strip_prefix("file:")
        .map(|file| nbdkit(file, free[1], &server, &keys))
        .transpose()?;
    let nebd = export.nebd.id();
    let mut ways = vec![
        AccessPath { name: "nebd, plain TCP", address: free[0], has_tls: false, pids: vec![nebd] },
        AccessPath {
            name: "spline-nbds + nebd",
            address: server.address,
            has_tls: true,
            pids: vec![nebd, server.process.id()],
        },
    ];
    ways.extend(nbdkit.iter().map(|nbdkit| AccessPath {
        name: "nbdkit file, TLS",
        address: free[1],
        has_tls: true,
        pids: vec![nbdkit.id()],
    }));

    let mut text = report::HEAD.to_owned();
    for workload in WORKLOADS.iter().filter(|workload| workload.depth > 1) {
        let mut rows: Vec<_> =
            ways.iter().map(|way| (way.name.to_owned(), Series::default())).collect();
        for at in report::turns(rounds as usize, ways.len()) {
            let (way, client) = (&ways[at], Client::connect(ways[at].address)?);
            let (figures, cpu) = if way.has_tls {
                run(client.start_tls(&keys)?.go(&export.volume)?, way, workload, TIME / rounds)?
            } else {
                run(client.go(&export.volume)?, way, workload, TIME / rounds)?
            };
            rows[at].1.push(figures, cpu);
        }
        text += &report::rows(workload.name, "load generator", workload.block_bytes, &rows);
    }
    Ok(text)
}

/// nbdkit with the keys of `server`.
fn nbdkit(file: &str, address: SocketAddr, server: &Nbds, keys: &Path) -> anyhow::Result<Process> {
    for name in ["server-cert.pem", "server-key.pem"] {
        std::fs::copy(server.dir.join("nbd/server.pem"), keys.join(name))?;
    }

    let (port, certificates) =
        (address.port().to_string(), format!("--tls-certificates={}", keys.display()));
    let flags = [
        "-f",
        "-i",
        "127.0.0.1",
        "-p",
        &port,
        "--tls=require",
        "--tls-verify-peer",
        &certificates,
        "file",
        file,
    ];

    let mut process =
        Process::new("nbdkit", "nbdkit".into(), flags.map(Into::into).into(), &server.dir);
    process.start()?;
    wait_until("nbdkit to listen", START_LIMIT, || {
        process.assert_running()?;
        Client::connect(address).map(Some)
    })?;
    Ok(process)
}

/// Sends the next request as soon as one is answered. Returns the figures, and the servers'
/// processor time in seconds.
fn run(
    mut client: Client<impl Read + Write>,
    way: &AccessPath,
    workload: &Workload,
    time: Duration,
) -> anyhow::Result<(Measurement, f64)> {
    let (bytes, mut random) = (workload.block_bytes, StdRng::seed_from_u64(0x5eed));
    let kind = if workload.rw.contains("read") { Kind::Read } else { Kind::Write };
    let mut answer = vec![0; if kind == Kind::Read { bytes as usize } else { 0 }];
    let mut message = request(kind, 0, 0, bytes);
    message.resize(message.len() + bytes as usize - answer.len(), 0);
    random.fill(&mut message[..]);

    let pids: Vec<u32> = way
        .pids
        .iter()
        .flatten()
        .flat_map(|pid| [Some(*pid), newest_child(*pid)])
        .flatten()
        .collect();

    let (before, started) = (cpu::seconds(&pids)?, Instant::now());
    let (mut begun, mut latencies) = (Vec::new(), Vec::new());
    loop {
        while begun.len() - latencies.len() < workload.depth as usize && started.elapsed() < time {
            let cookie = begun.len() as u64;
            let block =
                if workload.rw.starts_with("rand") { random.random_range(0..SPAN) } else { cookie };
            let header = request(kind, cookie, block * u64::from(bytes) % SPAN, bytes);
            message[..header.len()].copy_from_slice(&header);
            begun.push(Instant::now());
            client.send(&message)?;
        }
        if begun.len() == latencies.len() {
            break;
        }
        let cookie = client.reply(&mut answer)?;
        latencies.push(begun[cookie as usize].elapsed().as_secs_f64() * 1e6);
    }

    let measured = (load::figures(latencies, started.elapsed()), cpu::seconds(&pids)? - before);
    client.send(&request(Kind::Disconnect, 0, 0, 0))?;
    Ok(measured)
}

fn newest_child(pid: u32) -> Option<u32> {
    let children = std::fs::read_to_string(format!("/proc/{pid}/task/{pid}/children")).ok()?;
    children.split_whitespace().next_back()?.parse().ok()
}
