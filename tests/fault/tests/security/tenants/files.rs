//! Every request to a file server. A connection names its file system once, and no request names
//! another.

use super::Fixture;
use anyhow::{Context, Result, ensure};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use spline_fault::file_client::{FileClient, new_inode};
use spline_fault::workload::RECOVERY_LIMIT;
use spline_fileclient::Call;
use spline_files::codec::Codec;
use spline_files::{FileType, Ino, Preamble, ToMount, ToServer, VERSIONS};
use spline_foreign::{HIDDEN, Target};
use spline_harness::wait_until;
use spline_trust::{Role, Trust};
use spline_wire::{Frame, Greeting};
use std::net::SocketAddr;
use tokio::io::AsyncWriteExt;

/// The kinds of requests that [`is_for_tenants`] lists.
const KINDS: usize = 20;

/// Whether a tenant gets an answer if this is the first request to its own file system.
fn is_for_tenants(request: &ToServer) -> bool {
    use ToServer::*;
    match request {
        Hello(_) | Info | Resolve(_) | Quotas { .. } | QuotaStatuses { .. } | TierUsage => true,
        Evict { .. } | SetQuota { .. } | Walk(_) | NeededObjects { .. } => false,
        // Those of a mount, after its greeting.
        Replay(_)
        | Replayed
        | Change(_)
        | Query { .. }
        | Invalidated { .. }
        | OpenOrphans { .. }
        | Heartbeat { .. }
        | Unmount
        | Reserve
        | Abandon(_) => false,
    }
}

/// One request of each kind. The first byte is the kind, and the rest is drawn until it decodes.
fn requests() -> Vec<ToServer> {
    const ATTEMPTS: usize = 10_000;
    const BYTES: [u8; 4] = [0, 1, 2, b'/'];
    let mut random = StdRng::seed_from_u64(1);
    let mut draw = || Vec::from_iter((0..64).map(|_| BYTES[random.random_range(0..BYTES.len())]));
    let rests = Vec::from_iter((0..ATTEMPTS).map(|_| draw()));

    let decode =
        |kind: u8, rest: &[u8]| ToServer::decode(&mut [&[kind], rest].concat().into()).ok();
    (1..=u8::MAX / 2).filter_map(|kind| rests.iter().find_map(|rest| decode(kind, rest))).collect()
}

/// The answer; `None` if the server ends the connection instead.
fn ask(
    server: SocketAddr,
    trust: &Trust,
    preamble: Preamble,
    request: &ToServer,
) -> Result<Option<ToMount>> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let ask = async {
        let mut stream = trust.connect(server, Role::Gateway).await?;
        stream.write_all(&preamble.encode()).await?;
        let (sender, mut receiver) =
            spline_wire::introduce(trust, stream, Role::Gateway, &Greeting::default()).await?;

        sender.send(Frame::of_file(request.to_parts())).await?;
        let answer = receiver.next().await.ok().flatten();
        Ok(answer.map(|frame| ToMount::from_bytes(frame.into_payload())).transpose()?)
    };
    runtime.block_on(async { tokio::time::timeout(RECOVERY_LIMIT, ask).await? })
}

/// A file system is served only while it is in use.
pub(super) fn mount(fixture: &Fixture, name: &str) -> Result<FileClient> {
    let mut client = FileClient::mount(fixture.cluster.mds_address(), name)?;
    client.create(Call::CreateAndOpen(new_inode(Ino::ROOT, "file", FileType::Regular)))?;
    Ok(client)
}

pub(super) fn walk(fixture: &Fixture, server: SocketAddr, targets: &[Target]) -> Result<()> {
    let preamble = |volume, snapshot| Preamble { version: *VERSIONS.end(), volume, snapshot };
    let (own, requests) = (preamble(fixture.target("intruder/files")?.id, None), requests());
    ensure!(requests.len() == KINDS, "{requests:?}");
    wait_until("its file system", RECOVERY_LIMIT, || {
        ask(server, &fixture.intruder, own, &ToServer::Info)
    })?;

    let mut refusals = Vec::new();
    for request in &requests {
        let answer = ask(server, &fixture.intruder, own, request)?;
        let is_served = !matches!(answer, None | Some(ToMount::Refused { .. }));
        ensure!(is_served == is_for_tenants(request), "{request:?}: {answer:?}");

        for target in targets {
            for snapshot in [None, Some(target.era)] {
                let answer = ask(server, &fixture.intruder, preamble(target.id, snapshot), request);
                let refusal = answer.err().with_context(|| format!("{request:?} {target:?}"))?;
                refusals.push(format!("{refusal:#}"));
            }
        }
    }

    refusals.dedup();
    ensure!(
        matches!(&*refusals, [only] if only.contains("tenant") && !only.contains(HIDDEN)),
        "{refusals:?}"
    );
    Ok(())
}
