//! Decides by majority which replicas are wrong in a part, and logs the verdicts.
//!
//! Called by [`super::Scrub`] on the leader. Must not know: how the part was found.
//!
//! A replica that is outvoted gets the checksum of the majority's bytes. So it stops serving the
//! block, and repairs it like any damage. Without a majority, all copies that were compared are
//! marked as damaged. A replica that was away keeps its copy, and repairs the others later.

use crate::blocking::blocking;
use crate::replica::copyset::Copyset;
use crate::replica::repair::{self, Progress, RepairFailure};
use crate::replica::server_state::ServerState;
use crate::state_machine::command::{Command, Verdict, encode_verdicts};
use crate::store::checksum::{BlockId, SumKind, UNDECIDED, ZERO_BLOCK};
use crate::store::chunk_map::PART_BLOCKS;
use crate::store::{MapId, StoreError};
use bytes::Bytes;
use futures_util::future::join_all;
use spline_raft::NodeId;
use spline_types::ChunkRange;
use spline_types::limits::{CHUNK_BLOCK_BYTES, CHUNK_BYTES};
use std::collections::BTreeSet;
use std::ops::Range;
use std::time::Duration;
use std::{fs, io};
use tokio::time::{Instant, sleep};

/// How long a replica may take to repair its copy, which may then decide the vote.
const REPAIR_WAIT: Duration = Duration::from_secs(3);
/// Longest time for one part. One that is written all the time is left to the next check.
const VOTE_LIMIT: Duration = Duration::from_secs(10);
/// Pause before the replicas are asked again.
const VOTE_AGAIN: Duration = Duration::from_millis(50);
/// The directory of a replica with the copies that it has voted against as leader.
const OUTVOTED: &str = "outvoted";
/// Most files there: 4 MiB.
const OUTVOTED_FILES_MAX: usize = 1024;

/// What has become of a part.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(super) struct Outcome {
    /// Blocks that fail from now on, because no majority has the same bytes.
    pub(super) undecided: u64,
    /// Whether the replicas that answer serve no different bytes any more.
    pub(super) is_settled: bool,
}

/// One replica's copy of a block; `None` if it is damaged.
#[derive(Clone, Debug)]
struct Ballot {
    node: NodeId,
    bytes: Option<Bytes>,
}

/// Votes on the blocks of a part until the replicas agree.
pub(super) async fn settle(
    copyset: &Copyset,
    server: &ServerState,
    map: MapId,
    part: usize,
) -> Outcome {
    let shared = copyset.shared();
    let blocks = part as u32 * PART_BLOCKS..(part as u32 + 1) * PART_BLOCKS;
    let begun_at = Instant::now();
    let mut outcome = Outcome::default();
    let mut logged = Vec::<Verdict>::new();

    while begun_at.elapsed() < VOTE_LIMIT && shared.keeps(map) {
        let status = copyset.group().status();
        let Progress { applied: since, begun } = Progress::of(shared, &status);
        let ask = |node: &NodeId| copies_of(copyset, server, *node, map, blocks.clone(), begun);
        let answers =
            Vec::from_iter(join_all(status.voters.iter().map(ask)).await.into_iter().flatten());
        if answers.len() < 2 {
            break;
        }

        let is_patient = begun_at.elapsed() < REPAIR_WAIT;
        let mut verdicts = Vec::new();
        let mut losers = Vec::new();
        let mut is_repairing = false;
        for (number, block) in blocks.clone().enumerate() {
            let ballots = Vec::from_iter(answers.iter().map(|copies| copies[number].clone()));
            let found = judge(map, block, &ballots, status.voters.len(), is_patient);
            for Ballot { node, bytes } in ballots {
                match bytes {
                    None => {
                        let is_own = |it: &&Verdict| it.node == node && it.block == block;
                        is_repairing |=
                            logged.iter().rfind(is_own).is_some_and(|it| it.sum != Some(UNDECIDED));
                    }
                    Some(bytes) if found.iter().any(|verdict| verdict.node == node) => {
                        losers.push((file_name(map, block, node), bytes));
                    }
                    Some(_) => {}
                }
            }
            verdicts.extend(found);
        }

        if verdicts.is_empty() && !(is_repairing && is_patient) {
            return Outcome { is_settled: true, ..outcome };
        }
        // A replica that lacks the whole map cannot follow a verdict.
        if verdicts.iter().any(|verdict| verdict.sum.is_some() && logged.contains(verdict)) {
            break;
        }

        verdicts.retain(|verdict| !logged.contains(verdict));
        if !verdicts.is_empty() && shared.is_unchanged(map, blocks.start, since) {
            keep_losers(copyset, losers).await;
            let command = Command::Outvote { map, since };
            if copyset.propose(command, encode_verdicts(&verdicts)).await.is_err() {
                break;
            }

            if shared.is_unchanged(map, blocks.start, since) {
                let failed = verdicts.iter().filter(|verdict| verdict.sum == Some(UNDECIDED));
                outcome.undecided += BTreeSet::from_iter(failed.map(|it| it.block)).len() as u64;
                logged.extend(verdicts);
            }
        }
        sleep(VOTE_AGAIN).await;
    }
    outcome
}

/// Returns the verdicts about one block. While it `is_patient`, damaged copies are repaired before
/// the block is given up: their checksums may tell which bytes are right.
fn judge(
    map: MapId,
    block: u32,
    ballots: &[Ballot],
    voters: usize,
    is_patient: bool,
) -> Vec<Verdict> {
    let sound = || ballots.iter().filter_map(|ballot| ballot.bytes.as_ref());
    let votes = |bytes: &Bytes| sound().filter(|other| *other == bytes).count();
    if sound().all(|bytes| votes(bytes) == sound().count()) {
        return Vec::new();
    }

    let majority = sound().find(|bytes| votes(bytes) > voters / 2);
    let awaits_repair = majority.is_none() && is_patient && sound().count() < ballots.len();
    let id = BlockId::of_chunk(map.chunk, block);
    let sum = majority.map_or(UNDECIDED, |bytes| id.sum(SumKind::Seeded, bytes));

    let verdict = |Ballot { node, bytes }: &Ballot| match bytes {
        None if awaits_repair => Some(Verdict { node: *node, block, sum: None }),
        Some(bytes) if !awaits_repair && Some(bytes) != majority => {
            Some(Verdict { node: *node, block, sum: Some(sum) })
        }
        _ => None,
    };
    ballots.iter().filter_map(verdict).collect()
}

/// Returns a ballot for each block, as a replica has them after the entry `begun`. `None` if it
/// lags or does not answer.
async fn copies_of(
    copyset: &Copyset,
    server: &ServerState,
    node: NodeId,
    map: MapId,
    blocks: Range<u32>,
    begun: u64,
) -> Option<Vec<Ballot>> {
    let shared = copyset.shared();
    let peer = if node == copyset.group().node() {
        None
    } else {
        Some(repair::caught_up(shared, server, node, map, begun).await?)
    };
    // The inner `None` means damage.
    let read = async |first: u32, count: u32| {
        let range = ChunkRange::new(first * CHUNK_BLOCK_BYTES, count * CHUNK_BLOCK_BYTES)?;
        let bytes = match &peer {
            Some(peer) => match repair::ask(shared, peer, map, range).await {
                Err(RepairFailure::NoSource) => return Some(None),
                answer => answer.ok()?,
            },
            None => match repair::read(shared, map, range).await {
                Err(StoreError::Corrupt { .. }) => return Some(None),
                answer => answer.ok()??,
            },
        };
        (bytes.len() == range.length() as usize).then_some(Some(bytes))
    };

    let all = read(blocks.start, blocks.len() as u32).await?;
    let mut ballots = Vec::new();
    for (number, block) in blocks.enumerate() {
        let range = number * ZERO_BLOCK.len()..(number + 1) * ZERO_BLOCK.len();
        let bytes = match &all {
            Some(all) => Some(all.slice(range)),
            None => read(block, 1).await?,
        };
        ballots.push(Ballot { node, bytes });
    }
    Some(ballots)
}

fn file_name(MapId { chunk, until }: MapId, block: u32, node: NodeId) -> String {
    let offset = u64::from(chunk.index.get()) * u64::from(CHUNK_BYTES)
        + u64::from(block * CHUNK_BLOCK_BYTES);
    let kept = if until == MapId::LIVING { String::new() } else { format!("-era{}", until.get()) };
    format!("volume{}{kept}-offset{offset}-chunkserver{}", chunk.volume.get(), node.host().0)
}

/// Saves the copies that lose a vote, because a majority can be wrong too.
async fn keep_losers(copyset: &Copyset, losers: Vec<(String, Bytes)>) {
    let dir = copyset.shared().dir.join(OUTVOTED);
    let save = move || {
        match fs::create_dir(&dir) {
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {}
            created => created?,
        }
        let room = OUTVOTED_FILES_MAX.saturating_sub(fs::read_dir(&dir)?.count());
        losers.iter().take(room).try_for_each(|(name, bytes)| fs::write(dir.join(name), bytes))
    };
    if let Err(error) = blocking(save).await {
        let copyset = copyset.shared().copyset;
        tracing::warn!(%copyset, %error, "cannot save the blocks that are outvoted");
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use spline_types::{ChunkId, ChunkIndex, VolumeId};

    const CHUNK: ChunkId = ChunkId { volume: VolumeId::new(1), index: ChunkIndex::new(2) };

    /// A copy is the byte that fills it, or 0 if it is damaged. Nodes count from 1.
    fn verdicts(copies: &[u8], voters: usize, is_patient: bool) -> Vec<(u64, Option<u32>)> {
        let ballot = |(node, byte): (u64, &u8)| Ballot {
            node: NodeId(node),
            bytes: (*byte != 0).then(|| vec![*byte; 4096].into()),
        };
        let ballots = Vec::from_iter((1..).zip(copies).map(ballot));
        let verdicts = judge(CHUNK.into(), 7, &ballots, voters, is_patient);
        verdicts.iter().map(|verdict| (verdict.node.0, verdict.sum)).collect()
    }

    #[test]
    fn the_majority_of_all_voters_wins() {
        let right = Some(BlockId::of_chunk(CHUNK, 7).sum(SumKind::Seeded, &[5; 4096]));
        assert_eq!(verdicts(&[6, 5, 5], 3, true), [(1, right)]);
        assert_eq!(verdicts(&[5, 6, 5, 0, 5], 5, true), [(2, right)]);
        assert_eq!(verdicts(&[5, 6, 5], 5, true), [1, 2, 3].map(|node| (node, Some(UNDECIDED))));
    }

    #[test]
    fn damage_is_no_difference() {
        assert_eq!(verdicts(&[5, 0, 0], 3, false), []);
        assert_eq!(verdicts(&[0, 0, 0], 3, false), []);
    }

    #[test]
    fn a_damaged_copy_may_decide_before_a_block_is_given_up() {
        assert_eq!(verdicts(&[5, 6, 0], 3, true), [(3, None)]);
        assert_eq!(verdicts(&[5, 6, 0], 3, false), [(1, Some(UNDECIDED)), (2, Some(UNDECIDED))]);
    }
}
