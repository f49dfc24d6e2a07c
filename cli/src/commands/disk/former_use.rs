//! Which chunkservers have used a device or a directory, and whether the cluster still needs their
//! data. Nothing is mounted or changed.

use crate::setup::block_device::BlockDevice;
use crate::setup::program::{self, LOOK_LIMIT};
use crate::ui::output::list;
use spline_admin::cluster::{Chunkserver, ClusterStatus, Copyset};
use spline_admin::states::{CopysetState, ServerState, WarningKind};
use spline_chunkserver::data_dir::{IDENTITY, Identity};
use spline_types::coding::DATA_FRAGMENTS;
use std::io::ErrorKind;
use std::path::Path;

/// Most chunkservers that share a disk.
pub(super) const SHARES_MAX: u8 = 16;

/// What chunkservers have left on a disk.
#[derive(Default)]
pub(super) struct FormerUse {
    /// One for each chunkserver of the disk: at its top, or in the directories 1, 2, and so on.
    identities: Vec<Identity>,
    /// The disk has something that could not be read, so it may have more.
    is_uncertain: bool,
}

/// Where a disk may have identity files.
fn identity_files() -> impl Iterator<Item = String> {
    let shares = (1..=SHARES_MAX).map(|number| format!("{number}/{IDENTITY}"));
    [IDENTITY.to_owned()].into_iter().chain(shares)
}

impl FormerUse {
    pub(super) async fn of_device(device: &BlockDevice) -> anyhow::Result<Self> {
        if !device.has_ext4() {
            return Ok(Self {
                identities: Vec::new(),
                is_uncertain: !device.contents().is_empty(),
            });
        }

        let mut found = Self::default();
        for file in identity_files() {
            // With -c it also reads a file system that was not unmounted. It exits with 0 whatever
            // happens.
            let request = format!("cat {file}");
            let line = ["env", "LC_ALL=C", "debugfs", "-c", "-R", &request, &device.path];
            let said = program::attempt(&line, LOOK_LIMIT).await?;
            let is_missing = String::from_utf8_lossy(&said.stderr).contains("File not found");
            if !is_missing {
                found.add(&said.stdout);
            }
        }
        // Any directory of a file system may have been added.
        Ok(Self { is_uncertain: found.is_uncertain || found.identities.is_empty(), ..found })
    }

    pub(super) fn of_directory(dir: &Path) -> Self {
        let mut found = Self::default();
        for file in identity_files() {
            match std::fs::read(dir.join(file)) {
                Ok(bytes) => found.add(&bytes),
                Err(error) => found.is_uncertain |= error.kind() != ErrorKind::NotFound,
            }
        }
        found
    }

    /// Takes the content of one identity file.
    fn add(&mut self, bytes: &[u8]) {
        match serde_json::from_slice(bytes) {
            Ok(identity) => self.identities.push(identity),
            Err(_) => self.is_uncertain = true,
        }
    }

    /// How many chunkservers shared the disk; `None` if none is known.
    pub(super) fn count(&self) -> Option<u8> {
        u8::try_from(self.identities.len()).ok().filter(|count| *count > 0)
    }

    /// The cluster's chunkservers that can start again with their data here.
    pub(super) fn returning<'a>(&self, status: &'a ClusterStatus) -> Vec<&'a Chunkserver> {
        let may_start = |server: &&Chunkserver| server.state != ServerState::Up && !server.banned;
        let mut returning = Vec::from_iter(self.known(status).filter(may_start));
        // Their number decides where the others lie.
        returning.retain(|_| !self.is_uncertain);
        returning
    }

    /// Whether restored metadata waits for chunkservers, and the disk has one of this cluster that
    /// the backup does not know. The metadata server takes that one in when it reports.
    pub(super) fn is_newer_than_backup(&self, status: &ClusterStatus) -> bool {
        is_recovering(status) && self.has_unknown(status) && !self.is_uncertain
    }

    /// Why a disk that is not empty is not started with its data, and what to do.
    pub(super) fn why_not_returning(&self, status: &ClusterStatus) -> String {
        let is_foreign = self.identities.iter().any(|it| it.cluster_id != status.cluster_id);
        match self.known(status).next() {
            _ if self.is_uncertain => "Spline can not tell whether a chunkserver has its data \
                there; if one has, mount the disk, and add the directory with that data"
                .to_owned(),
            Some(Chunkserver { id, banned: true, .. }) => {
                format!("it has the data of chunkserver {id}, which a salvage has banned")
            }
            Some(Chunkserver { id, .. }) => format!(
                "it has the data of chunkserver {id}, which the cluster counts as up; if that has \
                 just stopped, try again in some seconds"
            ),
            None if is_foreign => "it has the data of another cluster".to_owned(),
            None => "it has the data of a chunkserver that this cluster has removed, or does not \
                     know"
                .to_owned(),
        }
    }

    /// Why the disk must not be erased, if copysets need it for a quorum or a shard, or may.
    pub(super) fn objection(&self, status: &ClusterStatus) -> Option<String> {
        let own = Vec::from_iter(self.known(status).filter(|it| !it.banned).map(|it| it.id));
        let helps = |id: &&u32| {
            let is_up = |server: &Chunkserver| server.id == **id && server.state == ServerState::Up;
            !own.contains(id) && status.chunkservers.iter().any(is_up)
        };
        let may_be_any = self.is_uncertain || self.has_unknown(status);
        if may_be_any && is_recovering(status) {
            let why =
                "restored metadata waits for chunkservers, and this may be one of their disks";
            return Some(why.to_owned());
        }

        let needs_disk = |copyset: &&Copyset| {
            let others = copyset.members.iter().filter(helps).count();
            let is_member = copyset.members.iter().any(|id| own.contains(id));
            let lacks_quorum = 2 * others <= copyset.members.len();
            match is_member {
                true => lacks_quorum || copyset.state == CopysetState::Unavailable,
                false => lacks_quorum && may_be_any,
            }
        };

        // Only the warning tells of shards that are lost on running disks.
        let lacks_shards =
            status.warnings.iter().any(|it| it.kind == WarningKind::ShardsUnavailable);
        let needs_shard = |copyset: &Copyset| {
            let may_hold = copyset.shards.iter().any(|id| may_be_any || own.contains(id));
            may_hold
                && (lacks_shards || copyset.shards.iter().filter(helps).count() < DATA_FRAGMENTS)
        };

        match status.copysets.iter().filter(needs_disk).count() {
            0 => status.copysets.iter().any(needs_shard).then(|| {
                "coded data has fewer than four shards, and may need this disk; start it with its \
                 data instead"
                    .to_owned()
            }),
            count if may_be_any => Some(format!(
                "{count} copysets without a quorum wait for disks, and this may be one of them; if \
                 it is, mount it, and add the directory with its data"
            )),
            count => Some(format!(
                "{count} copysets have no quorum without this disk (chunkservers {}); leave --wipe \
                 out to start it with its data",
                list(&own)
            )),
        }
    }

    fn has_unknown(&self, status: &ClusterStatus) -> bool {
        let own = self.identities.iter().filter(|it| it.cluster_id == status.cluster_id);
        own.count() > self.known(status).count()
    }

    fn known<'a>(&self, status: &'a ClusterStatus) -> impl Iterator<Item = &'a Chunkserver> {
        status.chunkservers.iter().filter(move |server| {
            let is_same = |it: &Identity| {
                it.cluster_id == status.cluster_id && it.chunkserver_id == server.id
            };
            self.identities.iter().any(is_same)
        })
    }
}

fn is_recovering(status: &ClusterStatus) -> bool {
    status.warnings.iter().any(|warning| warning.kind == WarningKind::Recovering)
}

#[cfg(test)]
mod tests {
    use super::*;
    use spline_admin::cluster::Warning;

    /// One copyset with replicas on chunkservers 1 to 3, and shards on 1 to 6. Number 7 has none.
    fn status(down: &[u32], warnings: &[&str]) -> ClusterStatus {
        let server = |id| {
            let state = if down.contains(&id) { ServerState::Down } else { ServerState::Up };
            Chunkserver { id, state, ..Chunkserver::default() }
        };
        let copyset = Copyset {
            members: vec![1, 2, 3],
            shards: (1..=6).collect(),
            state: CopysetState::Healthy,
            ..Copyset::default()
        };
        let warning =
            |kind: &&str| Warning { kind: (*kind).to_owned().into(), ..Warning::default() };
        ClusterStatus {
            chunkservers: (1..=7).map(server).collect(),
            copysets: vec![copyset],
            warnings: warnings.iter().map(warning).collect(),
            ..ClusterStatus::default()
        }
    }

    fn disk_of(ids: &[u32]) -> FormerUse {
        let identity = |id: &u32| Identity {
            format: 1,
            store_uuid: String::new(),
            chunkserver_id: *id,
            cluster_id: String::new(),
            election_max_ms: 0,
            replaces: String::new(),
        };
        FormerUse { identities: ids.iter().map(identity).collect(), is_uncertain: false }
    }

    #[track_caller]
    fn is_refused(disk: &FormerUse, down: &[u32], warnings: &[&str]) -> bool {
        let objection = disk.objection(&status(down, warnings));
        objection.inspect(|why| assert!(why.contains("fewer than four shards"), "{why}")).is_some()
    }

    #[test]
    fn a_shard_is_wiped_only_while_four_others_are_up() {
        assert!(!is_refused(&disk_of(&[6]), &[5, 6], &["last_shards"]));
        assert!(is_refused(&disk_of(&[6]), &[4, 5, 6], &[]));
        assert!(is_refused(&disk_of(&[5, 6]), &[4], &[]), "its own shards do not count");
        assert!(is_refused(&disk_of(&[6]), &[6], &["shards_unavailable"]));
    }

    #[test]
    fn a_disk_of_unknown_identity_may_have_a_missing_shard() {
        for disk in [FormerUse { is_uncertain: true, ..FormerUse::default() }, disk_of(&[8])] {
            assert!(!is_refused(&disk, &[5, 6], &[]));
            assert!(is_refused(&disk, &[4, 5, 6], &[]));
            assert!(is_refused(&disk, &[], &["shards_unavailable"]));
        }
    }

    #[test]
    fn a_disk_without_shards_is_wiped_although_shards_are_missing() {
        for disk in [disk_of(&[7]), FormerUse::default()] {
            assert!(!is_refused(&disk, &[4, 5, 6, 7], &["shards_unavailable"]));
        }
    }
}
