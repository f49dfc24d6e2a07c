//! A tenant takes all the space, ids, connections and buffers that it can get.

use super::chunks::{ask, command};
use super::{DISK, Fixture, OWN};
use crate::caller::Server;
use anyhow::{Context, Result, bail, ensure};
use bytes::Bytes;
use futures_util::StreamExt;
use futures_util::future::try_join_all;
use futures_util::stream::FuturesUnordered;
use spline_fault::eventually;
use spline_fault::operator::wait_for_warning;
use spline_fault::workload::RECOVERY_LIMIT;
use spline_foreign::INTRUDER;
use spline_foreign::calls::{Sender, send};
use spline_foreign::chunks::request;
use spline_harness::Process;
use spline_rpc::channel;
use spline_trust::{Role, Trust};
use spline_types::{ChunkCommand, ChunkIndex, ChunkOp, ChunkRange, Fault, View};
use spline_wire::{FrameReceiver, FrameSender, Greeting};

/// Twice the volumes of the intruder.
const IDS_MAX: u64 = 40;
/// What the manual says of a host at a chunkserver.
const CONNECTIONS_MAX: usize = 128;
const GROWTH_MIB_MAX: u64 = 64 + CONNECTIONS_MAX as u64;
/// The same at a metadata server.
const CALLS_MIB_MAX: u64 = 128;
const REQUEST_BYTES: u32 = 1 << 20;
/// Requests on each connection. Together they ask for 1 GiB.
const REQUESTS: usize = 8;
const CALLS: usize = 600;

fn write(volume: u64, chunk: u32) -> ChunkCommand {
    let mut write = command(volume, ChunkOp::Write, View::PLAIN);
    write.chunk.index = ChunkIndex::new(chunk);
    write
}

/// The most memory that a server has had, MiB.
fn peak_mib(server: &Process) -> Result<u64> {
    let status =
        std::fs::read_to_string(format!("/proc/{}/status", server.id().context("it has ended")?))?;
    let peak = status.lines().find_map(|line| line.strip_prefix("VmHWM:")).context("no VmHWM")?;
    Ok(peak.trim_end_matches("kB").trim().parse::<u64>()? >> 10)
}

#[test]
fn a_tenant_uses_up_only_its_own_ids_and_space() -> Result<()> {
    Fixture::play(|fixture| {
        let guest = fixture.start_guest(&fixture.host, DISK)?;
        let own = fixture.target(OWN)?.id;
        let outcome = |command: ChunkCommand, due: Result<(), Fault>| {
            eventually(&format!("{command:?} to give {due:?}"), || {
                let leader = fixture.chunkserver(fixture.leader()?)?;
                Ok(ask(leader, &fixture.intruder, &command)? == due)
            })
        };

        (own..own + IDS_MAX).try_for_each(|id| outcome(write(id, 0), Ok(())))?;
        outcome(write(own + IDS_MAX, 0), Err(Fault::NoSpace))?;

        fixture.spline("tenant set intruder --stored 1M")?;
        wait_for_warning(&fixture.cluster, "tenant_full")?;
        fixture.cluster.wait_for_heartbeats()?;
        outcome(write(own, 1), Err(Fault::NoSpace))?;
        outcome(write(own, 0), Ok(()))?;
        guest.goes_on()?;

        eventually("the garbage to be deleted", || {
            fixture.spline("tenant gc intruder")?;
            let tenant = fixture.tenant(INTRUDER)?;
            Ok(tenant["garbage_bytes"] == 0 && tenant["full"] == false)
        })?;
        outcome(write(own, 1), Ok(()))?;
        fixture.spline("volume create intruder/next 1M")?;
        outcome(write(fixture.target("intruder/next")?.id, 0), Ok(()))?;
        guest.finish()
    })
}

#[test]
fn a_flood_takes_no_more_than_its_share_of_memory() -> Result<()> {
    Fixture::play(|fixture| {
        let guest = fixture.start_guest(&fixture.host, DISK)?;
        let (at, own) = (fixture.leader()?, fixture.target(OWN)?.id);
        let (leader, cluster) = (fixture.chunkserver(at)?, &fixture.cluster);
        let before = [peak_mib(&cluster.chunkservers[at])?, peak_mib(&cluster.mds)?];

        let runtime =
            tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build()?;
        let held = runtime.block_on(flood(leader, &fixture.intruder, own))?;
        leader.counts("spline_connections_refused", "tenant_limit", || {
            ensure!(runtime.block_on(connect(leader, &fixture.intruder)).is_err(), "one more");
            Ok(())
        })?;
        runtime.block_on(flood_with_calls(fixture))?;
        runtime.block_on(exceed_calls(fixture))?;

        guest.goes_on()?;
        fixture.start_guest(&fixture.host, "hidden/new")?.finish()?;
        let after = [peak_mib(&cluster.chunkservers[at])?, peak_mib(&cluster.mds)?];
        println!("peak MiB of chunkserver and metadata server: {before:?}, then {after:?}");
        ensure!(after[0] < before[0] + GROWTH_MIB_MAX && after[1] < before[1] + CALLS_MIB_MAX);

        drop(held);
        guest.finish()
    })
}

async fn connect(server: Server, trust: &Trust) -> Result<(FrameSender, FrameReceiver)> {
    let stream = trust.connect(server.address, server.role).await?;
    Ok(spline_wire::introduce(trust, stream, server.role, &Greeting::default()).await?)
}

/// Sends long reads and writes on all connections that it gets, and reads no answer.
async fn flood(
    server: Server,
    trust: &Trust,
    volume: u64,
) -> Result<Vec<(FrameSender, FrameReceiver)>> {
    let range = ChunkRange::new(0, REQUEST_BYTES).context("it lies in a chunk")?;
    let [write, read] = [ChunkOp::Write, ChunkOp::Read]
        .map(|op| request(&ChunkCommand { op, range, ..write(volume, 0) }));

    let mut all = Vec::new();
    for _ in 0..CONNECTIONS_MAX {
        all.push(connect(server, trust).await?);
    }
    all[0].0.send(write.clone()).await?;
    all[0].1.next().await?;

    for (at, (sender, _)) in all.iter().enumerate() {
        for _ in 0..REQUESTS {
            sender.send(if at % 2 == 0 { read.clone() } else { write.clone() }).await?;
        }
    }
    Ok(all)
}

/// Makes long calls, all at once. Each asks for the route of the first copyset again and again.
async fn flood_with_calls(fixture: &Fixture) -> Result<()> {
    const FIRST_COPYSET: [u8; 2] = [1 << 3, 1];
    let request = Bytes::from(FIRST_COPYSET.repeat(200_000));
    let address = fixture.cluster.mds_address().to_string();
    let mds = channel::connect(fixture.intruder.clone(), &address, Role::Mds, |it| it).await?;

    let call = |_| send(&mds, &Sender::Host, "Cluster/Routes", request.clone());
    let mut calls = FuturesUnordered::from_iter((0..CALLS).map(call));
    let one_is_served = async {
        while calls.next().await.context("no call was served")?.is_err() {}
        anyhow::Ok(())
    };
    tokio::time::timeout(RECOVERY_LIMIT, one_is_served).await?
}

/// Makes calls that wait for news, on several connections, until one is refused.
async fn exceed_calls(fixture: &Fixture) -> Result<()> {
    const CONNECTIONS: usize = 8;
    let address = fixture.cluster.mds_address().to_string();
    let connect = |_| channel::connect(fixture.intruder.clone(), &address, Role::Mds, |it| it);
    let all = try_join_all((0..CONNECTIONS).map(connect)).await?;

    let call = |at| send(&all[at % CONNECTIONS], &Sender::Host, "Eras/Follow", Bytes::new());
    let mut calls = FuturesUnordered::from_iter((0..CALLS).map(call));
    while let Some(answer) = tokio::time::timeout(RECOVERY_LIMIT, calls.next()).await? {
        if answer.is_err_and(|status| status.message().contains("too many calls")) {
            return Ok(());
        }
    }
    bail!("no call was refused")
}
