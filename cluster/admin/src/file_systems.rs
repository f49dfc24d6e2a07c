//! The calls on shared file systems. They are created, resized and deleted as volumes.

use crate::MdsClient;
use crate::error::{Error, Result};
use crate::message_macro::{plain_list, plain_message};
use crate::states::{FileSystemState, ServerState};
use crate::tiers::{Tier, TierUsage};
use crate::volumes::Volume;
use serde::Serialize;
use spline_rpc::mds as pb;
use spline_types::VolumeName;
use utoipa::ToSchema;

/// The file systems of a cluster, and its file servers.
#[derive(Clone, Debug, Default, Serialize, ToSchema)]
pub struct FileSystems {
    /// By name.
    pub file_systems: Vec<FileSystem>,
    /// By address. Each is `up` or `down`.
    pub servers: Vec<FileServer>,
}

plain_message! {
    /// A file system, as the metadata leader sees it.
    #[derive(Clone, Debug, Default, Serialize, ToSchema)]
    pub struct FileSystem from message: pb::FileSystem;

    /// The name of its volume.
    pub name: String,
    /// The id of its volume.
    #[serde(serialize_with = "crate::tenants::write_id")]
    pub volume_id: u64,
    /// The size of its volume.
    pub size_bytes: u64,
    /// The pool of its volume.
    pub pool: String,
    /// `closed`, `waiting` (for a server), `opening`, `grace` or `serving`.
    pub state: FileSystemState as String,
    /// The address of its server; empty if it has none.
    pub server: String,
    /// Why it is not served. Otherwise empty.
    pub obstacle: String,
    /// False until a new file system is first opened.
    pub formatted: bool,
    /// Missing if it has not been open under this leader.
    pub usage: Option<FileSystemUsage> = message.usage.map(Into::into),
    /// The mounts that its server has on record.
    pub mounts: u32,
    /// Those of them from which the server hears nothing.
    pub silent_mounts: u32,
    /// Mounts that reach no server.
    pub waiting_mounts: Vec<WaitingMount> = plain_list(message.waiting_mounts),
    /// Missing if all its data stays in its volume.
    pub tier: Option<Tier> = message.tier.map(|tier| Tier::of(tier, message.tier_report)),
}

plain_message!(FileSystemUsage { used_bytes: u64, total_bytes: u64, files: u64 });
plain_message!(FileServer {
    address: String,
    state: ServerState as String,
    file_systems: u32,
    version: String
});
plain_message!(WaitingMount { host: String, path: String, seconds: u64 });
plain_message!(FileSystemMount {
    id: String,
    host: String,
    path: String,
    connected: bool,
    silent_seconds: u64,
    open_files: u32,
    waiting_locks: u32
});
plain_message!(FileLock {
    inode: u64,
    mount: String,
    pid: u32,
    family: String,
    exclusive: bool,
    first: u64,
    last: Option<u64>
});
plain_message!(DirectoryQuota {
    path: String,
    inode: u64,
    moved: bool,
    bytes_max: Option<u64>,
    files_max: Option<u64>,
    bytes: u64,
    files: u64,
    counting: bool,
    waits_for_space: bool
});

plain_message! {
    /// What only the server of a file system knows.
    #[derive(Clone, Debug, Serialize, ToSchema)]
    pub struct FileSystemDetails from message: pb::FileSystemDetails;

    /// Newer than the server's last report.
    pub usage: FileSystemUsage = message.usage.unwrap_or_default().into(),
    /// Of the journal and the database, with their reserve.
    pub metadata_bytes: u64,
    /// All that it has on record.
    pub mounts: Vec<FileSystemMount> = plain_list(message.mounts),
    /// The first thousand.
    pub locks: Vec<FileLock> = plain_list(message.locks),
    /// The number of all locks.
    pub lock_count: u64,
    /// Missing if it has no tier.
    pub tier_usage: Option<TierUsage> = message.tier_usage.map(Into::into),
}

/// New limits for a directory. `None` keeps a limit, and 0 lifts it.
#[derive(Clone, Copy, Debug)]
pub struct DirectoryLimits {
    /// Of the blocks of its files.
    pub bytes_max: Option<u64>,
    /// Of all types.
    pub files_max: Option<u64>,
}

impl MdsClient {
    /// All file systems and file servers.
    pub async fn file_systems(&self) -> Result<FileSystems> {
        let (mut all, mut next) = (FileSystems::default(), Some(String::new()));
        while let Some(after) = next {
            let page = self.file_system_page(String::new(), after).await?;
            all.file_systems.extend(page.file_systems.into_iter().map(FileSystem::from));
            all.servers = plain_list(page.servers);
            next = page.next;
        }
        Ok(all)
    }

    /// One file system. A block volume is refused.
    pub async fn file_system(&self, name: &VolumeName) -> Result<FileSystem> {
        let mut page = self.file_system_page(name.to_string(), String::new()).await?;
        let found = page.file_systems.pop().map(Into::into);
        found.ok_or_else(|| Error::NotFound(format!("no such file system: name={name}")))
    }

    async fn file_system_page(
        &self,
        name: String,
        after: String,
    ) -> Result<pb::ListFileSystemsReply> {
        self.query(pb::file_systems::List, pb::ListFileSystemsRequest { name, after }).await
    }

    /// Asks the server of a file system. That opens a closed one, and formats a new one.
    pub async fn inspect_file_system(&self, name: &VolumeName) -> Result<FileSystemDetails> {
        let request = pb::InspectFileSystemRequest { name: name.to_string() };
        self.query(pb::file_systems::Inspect, request).await.map(Into::into)
    }

    /// Evicts the mounts of a host, and returns their number. Connected ones need `force`.
    pub async fn evict_mounts(&self, name: &VolumeName, host: &str, force: bool) -> Result<u32> {
        let request = pb::EvictMountsRequest { name: name.to_string(), host: host.into(), force };
        Ok(self.change(pb::file_systems::Evict, request).await?.evicted)
    }

    /// All directory quotas of a file system, by path.
    pub async fn directory_quotas(&self, name: &VolumeName) -> Result<Vec<DirectoryQuota>> {
        let mut all = Vec::<DirectoryQuota>::new();
        loop {
            let after = all.last().map_or(0, |last| last.inode);
            let request = pb::ListDirectoryQuotasRequest { name: name.to_string(), after };
            let page = self.query(pb::file_systems::ListQuotas, request).await?.quotas;
            if page.last().is_none_or(|last| last.inode <= after) {
                all.sort_by(|one, other| one.path.cmp(&other.path));
                return Ok(all);
            }
            all.extend(page.into_iter().map(DirectoryQuota::from));
        }
    }

    /// The quota of the directory with this inode number, if it has one.
    pub async fn directory_quota(
        &self,
        name: &VolumeName,
        inode: u64,
    ) -> Result<Option<DirectoryQuota>> {
        let after = inode.saturating_sub(1);
        let request = pb::ListDirectoryQuotasRequest { name: name.to_string(), after };
        let page = self.query(pb::file_systems::ListQuotas, request).await?.quotas;
        Ok(page.into_iter().find(|quota| quota.inode == inode).map(Into::into))
    }

    /// Changes the limits of a directory. Does not wait until its files are counted.
    pub async fn set_directory_quota(
        &self,
        name: &VolumeName,
        path: &str,
        DirectoryLimits { bytes_max, files_max }: DirectoryLimits,
    ) -> Result<DirectoryQuota> {
        let (name, path) = (name.to_string(), path.to_owned());
        let request = pb::SetDirectoryQuotaRequest { name, path, bytes_max, files_max };
        self.ensure(pb::file_systems::SetQuota, request).await.map(Into::into)
    }

    /// Makes a closed volume a file system. The caller has checked its superblock.
    pub async fn adopt_file_system(&self, name: &VolumeName) -> Result<Volume> {
        let request = pb::AdoptFileSystemRequest { name: name.to_string() };
        self.ensure(pb::file_systems::Adopt, request).await.map(Volume::from)
    }
}
