//! Refuses to give up or to erase disks without which data would have no quorum, or too few shards.
//!
//! The one guard of `rm --lost` and `--wipe`.

use crate::ops::health::volumes_at_risk::volumes_in;
use spline_metadata::MetaState;
use spline_metadata::record::{Copyset, is_majority};
use spline_metadata::refusal::Refusal;
use spline_scheduler::topology::{ShardState, Topology};
use spline_types::coding::ShardId;
use spline_types::{ChunkserverId, CopysetId};
use std::collections::BTreeSet;
use std::time::Instant;

/// What is to happen to some disks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Removal {
    /// They are declared lost. They may still come back, and so may other disks that are down.
    GiveUp,
    /// Their data is destroyed, so nothing may rely on other disks that are down.
    Erase {
        /// The device may also have the data of any chunkserver that was not named.
        may_have_others: bool,
    },
}

/// Judges one removal.
pub(super) struct Guard<'a> {
    pub state: &'a MetaState,
    pub topology: &'a Topology,
    pub disks: &'a [ChunkserverId],
    pub removal: Removal,
    pub now: Instant,
}

/// The copysets that lack something after a removal.
#[derive(Default)]
pub(super) struct Endangered {
    copysets: BTreeSet<CopysetId>,
    /// The chunkservers whose replicas or shards they would lack.
    missing: BTreeSet<ChunkserverId>,
}

/// The findings of a [`Guard`].
pub(super) struct Dangers {
    removal: Removal,
    quorums: Endangered,
    stripes: Endangered,
    /// Those with blocks that are bad on the running replicas, and may be sound on the disks.
    blocks: Endangered,
}

impl Guard<'_> {
    pub(super) fn dangers(&self) -> Dangers {
        Dangers {
            removal: self.removal,
            quorums: self.endangered(Self::lacking_replicas),
            stripes: self.endangered(Self::lacking_shards),
            blocks: self.endangered(Self::lacking_blocks),
        }
    }

    fn endangered(
        &self,
        lacking: impl Fn(&Self, CopysetId, &Copyset) -> Option<Vec<ChunkserverId>>,
    ) -> Endangered {
        let mut found = Endangered::default();
        for (id, row) in self.state.copysets() {
            if let Some(missing) = lacking(self, id, row) {
                found.copysets.insert(id);
                found.missing.extend(missing);
            }
        }
        found
    }

    fn is_gone(&self, id: ChunkserverId) -> bool {
        self.state.chunkserver(id).is_none_or(|server| server.gone)
    }

    /// Whether the copyset cannot count on a disk after the removal.
    fn is_missing(&self, id: ChunkserverId) -> bool {
        let may_return = self.removal == Removal::GiveUp;
        self.disks.contains(&id)
            || self.is_gone(id)
            || !(may_return || self.topology.can_store(id, self.now))
    }

    /// Whether the removal may take away what a chunkserver has.
    fn takes_from(&self, id: ChunkserverId) -> bool {
        match self.removal {
            Removal::GiveUp => self.disks.contains(&id) && !self.is_gone(id),
            Removal::Erase { may_have_others } => {
                (may_have_others || self.disks.contains(&id))
                    && self.state.chunkserver(id).is_some_and(|server| !server.banned)
            }
        }
    }

    /// `None` if the copyset keeps a quorum, or loses nothing.
    fn lacking_replicas(&self, id: CopysetId, row: &Copyset) -> Option<Vec<ChunkserverId>> {
        let with_data = row.replicas.iter().filter(|it| !self.topology.has_lost(id, **it));
        let servers = with_data.map(|replica| replica.chunkserver());
        let (missing, left): (Vec<_>, Vec<_>) =
            servers.clone().partition(|it| self.is_missing(*it));
        let is_concerned = servers.into_iter().any(|server| self.takes_from(server));
        (is_concerned && !is_majority(left.len(), row.replicas.len())).then_some(missing)
    }

    /// `None` if the copyset keeps four complete shards, or loses nothing.
    fn lacking_shards(&self, id: CopysetId, row: &Copyset) -> Option<Vec<ChunkserverId>> {
        let Self { state, topology, now, .. } = *self;
        let table = row.shards.table;
        let is_lost = |shard| topology.shard_state(state, id, shard, now) == ShardState::Lost;
        // A disk that was given up can be put back with its shard, until a salvage writes that off.
        let is_beyond_help = |shard: ShardId| match self.removal {
            Removal::GiveUp => is_lost(shard),
            Removal::Erase { .. } => row.shards.written_off.contains(&shard),
        };
        let may_lack = |shard: ShardId| {
            self.is_missing(shard.chunkserver) || is_lost(shard) || !topology.is_complete(id, shard)
        };
        let is_taken = |it: ShardId| self.takes_from(it.chunkserver) && !is_beyond_help(it);
        if !topology.may_have_stripes(id, row, now)
            || !table.iter().any(is_taken)
            || table.can_spare(may_lack, is_beyond_help)
        {
            return None;
        }

        // A shard that is lost on a running disk needs no name, and that disk must not be banned.
        let needs_name = |shard: &ShardId| {
            self.disks.contains(&shard.chunkserver)
                || (is_lost(*shard) && !topology.is_up(shard.chunkserver, now))
        };
        Some(table.iter().filter(needs_name).map(|shard| shard.chunkserver).collect())
    }

    /// `None` unless a replica is erased while another one has blocks beyond repair.
    fn lacking_blocks(&self, id: CopysetId, row: &Copyset) -> Option<Vec<ChunkserverId>> {
        let servers = row.servers();
        let (missing, left): (Vec<_>, Vec<_>) =
            servers.iter().partition(|it| self.is_missing(**it));
        let is_damaged = |server: &ChunkserverId| {
            self.topology.replica_damage(id, *server).is_some()
                || self.topology.has_unnamed_damage(*server)
        };
        let is_erased =
            self.removal != Removal::GiveUp && missing.iter().any(|it| self.takes_from(*it));
        (is_erased && left.iter().any(is_damaged)).then_some(missing)
    }
}

impl Dangers {
    /// # Errors
    /// `Precondition` if a volume has data in one of the copysets.
    pub(super) fn ensure_unused(&self, state: &MetaState) -> Result<(), Refusal> {
        let all = [
            (&self.quorums, "no quorum"),
            (&self.stripes, "fewer than four shards that are known to be complete"),
            (&self.blocks, "no sound copy of some blocks"),
        ];
        for (Endangered { copysets, missing }, lack) in all {
            if copysets.is_empty() {
                continue;
            }
            let Some(volumes) = volumes_in(state, copysets) else { continue };

            let count = copysets.len();
            let ids = String::from_iter(missing.iter().map(|id| format!(" {id}")));
            let why = match self.removal {
                Removal::GiveUp => format!(
                    "{count} copysets would have {lack}, and are then not rebuilt; bring a disk \
                     back, or see what is lost without them with spline cluster salvage{ids}, or \
                     add --force"
                ),
                Removal::Erase { may_have_others: true } => format!(
                    "{count} copysets have {lack} and wait for disks, and this may be one of them; \
                     if it is, mount it, and add the directory with its data"
                ),
                Removal::Erase { may_have_others: false } => format!(
                    "{count} copysets have {lack} without this disk; leave --wipe out to start it \
                     with its data"
                ),
            };
            return Err(Refusal::precondition(format!("{why}: volumes={volumes}")));
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixtures::CodedCopyset;
    use spline_scheduler::topology::{Heartbeat, ReplicaReport};
    use spline_types::VolumeId;
    use spline_types::coding::CodingReport;
    use spline_types::damage::Unreadable;
    use std::time::Duration;

    /// Whether a copyset with shards on chunkservers 1 to 6 needs the last, which is down.
    fn needs_sixth(incomplete: &[u32], also_down: &[u32], stripes: u64) -> bool {
        needs_sixth_after(incomplete, also_down, stripes, false)
    }

    fn needs_sixth_after(
        incomplete: &[u32],
        also_down: &[u32],
        stripes: u64,
        is_behind: bool,
    ) -> bool {
        let CodedCopyset { state, copyset, table } = CodedCopyset::new();
        let id = ChunkserverId::new;
        let shard = |number| ShardId { chunkserver: id(number), number: 1 };

        let (start, down_after) = (Instant::now(), Duration::from_secs(5));
        let (mut topology, now) = (Topology::new(down_after, start), start + 2 * down_after);
        let incomplete = Vec::from_iter(incomplete.iter().copied().map(shard));
        for up in (2..=5).filter(|it| !also_down.contains(it)) {
            topology.report(id(up), Heartbeat::default(), now);
        }

        // The second leader knows only the shards that are up.
        let is_up = |it: &&ShardId| topology.is_up(it.chunkserver, now);
        let seen = Vec::from_iter(incomplete.iter().filter(is_up).copied());
        let silent = Vec::from_iter(table.iter().filter(|it| !is_up(&it)));
        for (term, incomplete, unlisted) in [(1, incomplete, Vec::new()), (2, seen, silent)] {
            let coding =
                Some(CodingReport { table, stripes, incomplete, unlisted, ..Default::default() });
            let leads = CodedCopyset::leader_report(term, coding, is_behind);
            topology.report(id(1), Heartbeat { replicas: vec![leads], ..Default::default() }, now);
        }

        let removal = Removal::GiveUp;
        let guard = Guard { state: &state, topology: &topology, disks: &[id(6)], removal, now };
        guard.dangers().stripes.copysets.contains(&copyset)
    }

    /// The chunkservers 1 to 6 run, except those that are `down`. The first leads.
    fn dangers(removal: Removal, disks: &[u32], down: &[u32], leader: ReplicaReport) -> Dangers {
        let state = CodedCopyset::new().state;
        let now = Instant::now();
        let mut topology = Topology::new(Duration::from_secs(5), now);
        for up in (1..=6).filter(|it| !down.contains(it)) {
            let replicas = Vec::from_iter((up == 1).then(|| leader.clone()));
            topology.report(
                ChunkserverId::new(up),
                Heartbeat { replicas, ..Default::default() },
                now,
            );
        }
        let disks = Vec::from_iter(disks.iter().copied().map(ChunkserverId::new));
        Guard { state: &state, topology: &topology, disks: &disks, removal, now }.dangers()
    }

    fn leader(incomplete: &[u32], unlisted: &[u32]) -> ReplicaReport {
        let table = CodedCopyset::new().table;
        let shards = |disks: &[u32]| {
            Vec::from_iter(table.iter().filter(|it| disks.contains(&it.chunkserver.get())))
        };
        let coding = CodingReport {
            table,
            stripes: 1,
            incomplete: shards(incomplete),
            unlisted: shards(unlisted),
            ..Default::default()
        };
        CodedCopyset::leader_report(1, Some(coding), false)
    }

    const ERASE: Removal = Removal::Erase { may_have_others: false };

    #[test]
    fn neither_removal_counts_on_incomplete_or_unlisted_shards() {
        for removal in [Removal::GiveUp, ERASE] {
            let is_refused = |incomplete: &[u32], unlisted: &[u32]| {
                let dangers = dangers(removal, &[6], &[6], leader(incomplete, unlisted));
                !dangers.stripes.copysets.is_empty()
            };
            assert!(!is_refused(&[5], &[6]), "{removal:?}");
            assert!(is_refused(&[4, 5], &[]), "{removal:?}");
            assert!(is_refused(&[], &[4, 5]), "{removal:?}");
        }
    }

    #[test]
    fn an_erasure_counts_on_no_disk_that_is_down() {
        let lacks = |removal, disks: &[u32], down: &[u32]| {
            let Dangers { quorums, stripes, .. } = dangers(removal, disks, down, leader(&[], &[]));
            [quorums, stripes].map(|it| !it.copysets.is_empty())
        };
        assert_eq!(lacks(ERASE, &[6], &[5, 6]), [false, false]);
        assert_eq!(lacks(ERASE, &[6], &[4, 5, 6]), [false, true]);
        assert_eq!(lacks(ERASE, &[5, 6], &[4]), [false, true], "its own shards do not count");
        assert_eq!(lacks(ERASE, &[3], &[2, 3]), [true, false]);
        assert_eq!(lacks(ERASE, &[7], &[2, 3, 4]), [false, false], "it has nothing");
        assert_eq!(lacks(Removal::GiveUp, &[3], &[2, 3, 4]), [false, false]);

        let unknown_disk = Removal::Erase { may_have_others: true };
        assert_eq!(lacks(unknown_disk, &[], &[3, 4]), [false, false]);
        assert_eq!(lacks(unknown_disk, &[], &[2, 3, 4]), [true, true]);
    }

    #[test]
    fn a_replica_is_not_erased_while_another_has_blocks_beyond_repair() {
        let volume = VolumeId::new(1);
        let block = Unreadable { volume, offset: 0, bytes: 4096, only_in_snapshots: false };
        let damaged = ReplicaReport { damage: [block].into_iter().collect(), ..leader(&[], &[]) };
        let is_refused =
            |disk, leader| !dangers(ERASE, &[disk], &[disk], leader).blocks.copysets.is_empty();
        assert!(is_refused(3, damaged.clone()));
        assert!(!is_refused(4, damaged) && !is_refused(3, leader(&[], &[])));
    }

    #[test]
    fn a_disk_is_given_up_only_if_four_whole_shards_stay() {
        assert!(!needs_sixth(&[], &[], 1));
        assert!(!needs_sixth(&[5], &[], 1));
        assert!(needs_sixth(&[4, 5], &[], 1));
        assert!(!needs_sixth(&[5, 6], &[], 1), "its own shard counts once");
        assert!(!needs_sixth(&[5], &[4], 1), "a whole shard that is down may come back");
        assert!(needs_sixth(&[4, 5], &[4], 1), "an incomplete one comes back incomplete");
        assert!(!needs_sixth(&[4, 5], &[], 0), "there is nothing to lose");
    }

    #[test]
    fn a_leader_that_replays_its_log_does_not_show_that_there_are_no_stripes() {
        assert!(needs_sixth_after(&[4, 5], &[], 0, true));
    }
}
