//! Every operation on a chunk, at chunkservers and at a worker.

use super::{Fixture, OWN};
use crate::caller::{Server, beat, ping, trust_in};
use anyhow::{Context, Result, ensure};
use spline_fault::retry;
use spline_foreign::Target;
use spline_foreign::chunks::{is_refusal, may_be_served, request};
use spline_trust::{Role, Trust};
use spline_types::{
    ChunkCommand, ChunkId, ChunkIndex, ChunkOp, ChunkRange, CopysetId, Epoch, Era, Fault, FenceTag,
    Seq, View, VolumeId,
};
use spline_wire::chunk_messages::{Reply, operations};

const DENIED: &str = "spline_chunkserver_denied_requests";
/// Higher than any epoch and era of the test, so it would fence the guest and spoil snapshots.
pub(super) const AHEAD: u64 = 1 << 30;
pub(super) const BLOCK_BYTES: u32 = 4096;

/// A command for the first block of a volume.
pub(super) fn command(volume: u64, op: ChunkOp, view: View) -> ChunkCommand {
    ChunkCommand {
        copyset: CopysetId::new(1),
        chunk: ChunkId { volume: VolumeId::new(volume), index: ChunkIndex::new(0) },
        op,
        range: ChunkRange::new(0, BLOCK_BYTES).expect("it lies in a chunk"),
        fence: FenceTag { epoch: Epoch::new(AHEAD), seq: Seq::new(1), floor: Seq::new(1) },
        view,
    }
}

pub(super) fn ask(
    server: Server,
    trust: &Trust,
    command: &ChunkCommand,
) -> Result<Result<(), Fault>> {
    Ok(Reply::decode(&server.ask(trust, 0, request(command))?.meta)?.result)
}

fn snapshot(era: u64) -> View {
    View { era: Era::new(era), snapshot: true, layered: false }
}

fn is_refused_everything(server: Server, trust: &Trust, targets: &[Target]) -> Result<()> {
    let mut commands = Vec::new();
    for target in targets {
        let live = View { era: Era::new(AHEAD), snapshot: false, layered: true };
        for view in [live, snapshot(target.era), snapshot(AHEAD)] {
            let all = Vec::from_iter(operations().map(|op| command(target.id, op, view)));
            commands
                .extend(all.into_iter().filter(|it| !may_be_served(it) || view.era.get() == AHEAD));
        }
    }

    if server.role == Role::Worker {
        commands.iter_mut().for_each(|it| it.copyset = CopysetId::WORKERS);
    }

    let answers = server.ask_all(trust, commands.iter().map(request).collect())?;
    for (command, answer) in commands.iter().zip(&answers) {
        ensure!(is_refusal(answer), "{command:?}: {:?}", Reply::decode(&answer.meta));
    }
    Ok(())
}

pub(super) fn walk(fixture: &Fixture, targets: &[Target]) -> Result<()> {
    let (leader, trust) = (fixture.chunkserver(fixture.leader()?)?, &fixture.intruder);
    let public =
        targets.iter().find(|it| it.name.starts_with("public/")).context("none is public")?;
    for allowed in [
        command(
            fixture.target(OWN)?.id,
            ChunkOp::Write,
            View { era: Era::new(AHEAD), ..View::PLAIN },
        ),
        command(public.id, ChunkOp::Read, snapshot(public.era)),
    ] {
        retry("a request that is allowed", || Ok(ask(leader, trust, &allowed)??))?;
    }

    // File servers trust what they read, so the chunks of its own file system are closed too.
    let targets = [targets, &[fixture.target("intruder/files")?]].concat();
    for at in 0..fixture.cluster.chunkservers.len() {
        let server = fixture.chunkserver(at)?;
        server
            .counts(DENIED, "foreign_volume", || is_refused_everything(server, trust, &targets))?;
        server
            .counts(DENIED, "wrong_role", || server.ask(trust, 0, beat(1, server.id)).map(drop))?;
    }

    let as_peer = leader.ask(trust, fixture.chunkserver((fixture.leader()? + 1) % 3)?.id, ping());
    ensure!(as_peer.is_err(), "it passes for a chunkserver");
    Ok(())
}

/// The layer of a restored backup has the id after that of its volume.
pub(super) fn walk_worker(fixture: &Fixture, worker: Server) -> Result<()> {
    let lazy = fixture.target("hidden/lazy")?;
    let layer = Target { id: lazy.id + 1, era: Era::FIRST.get(), ..lazy };
    let (owner, read) = (trust_in(fixture.keys.dir("hidden-node"))?, snapshot(layer.era));
    let read =
        ChunkCommand { copyset: CopysetId::WORKERS, ..command(layer.id, ChunkOp::Read, read) };
    retry("its tenant to read it", || Ok(ask(worker, &owner, &read)??))?;

    is_refused_everything(worker, &fixture.intruder, &[layer])
}

/// A chunkserver starts while no metadata server runs.
pub(super) fn walk_without_metadata(fixture: &mut Fixture, targets: &[Target]) -> Result<()> {
    let server = fixture.chunkserver(1)?;
    fixture.cluster.mds.kill9()?;
    fixture.cluster.chunkservers[1].restart()?;

    retry("the chunkserver", || server.ask(&fixture.intruder, 0, ping()))?;
    is_refused_everything(server, &fixture.intruder, targets)
}
