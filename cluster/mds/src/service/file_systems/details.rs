//! What only a file server knows, as messages of the service `FileSystems`.

use crate::ops::file_systems::server_client::Inspection;
use spline_files::{
    Info, LockFamily, LockInfo, LockType, MountId, MountInfo, QuotaInfo, QuotaState, QuotaStatus,
};
use spline_rpc::mds as pb;

/// The last byte of a lock that has no end.
const NO_END: u64 = i64::MAX as u64;

pub(super) fn details(Inspection { info, tier_usage }: Inspection) -> pb::FileSystemDetails {
    let Info { usage, mounts, locks, lock_count } = info;
    pb::FileSystemDetails {
        usage: Some(pb::FileSystemUsage {
            used_bytes: usage.total_bytes.saturating_sub(usage.free_bytes),
            total_bytes: usage.total_bytes,
            files: usage.inodes,
        }),
        metadata_bytes: usage.metadata_bytes,
        mounts: mounts.into_iter().map(mount).collect(),
        locks: locks.into_iter().map(lock).collect(),
        lock_count,
        tier_usage: tier_usage.map(super::tiers::usage),
    }
}

fn mount(mount: MountInfo) -> pb::FileSystemMount {
    pb::FileSystemMount {
        id: hex(mount.id),
        host: mount.host,
        path: mount.path,
        connected: mount.is_connected,
        silent_seconds: mount.silent_seconds,
        open_files: mount.open_files,
        waiting_locks: mount.waiting_locks,
    }
}

fn lock(LockInfo { ino, mount, lock }: LockInfo) -> pb::FileLock {
    let family = match lock.owner.family {
        LockFamily::Fcntl => "fcntl",
        LockFamily::Flock => "flock",
    };
    pb::FileLock {
        inode: ino.0,
        mount: hex(mount),
        pid: lock.pid,
        family: family.to_owned(),
        exclusive: lock.lock_type == LockType::Exclusive,
        first: lock.first,
        last: (lock.last < NO_END).then_some(lock.last),
    }
}

fn hex(id: MountId) -> String {
    format!("{:016x}", id.0)
}

pub(super) fn quota(QuotaStatus { info, state }: QuotaStatus) -> pb::DirectoryQuota {
    let QuotaInfo { directory, quota, has_moved } = info;
    pb::DirectoryQuota {
        path: quota.path.to_string(),
        inode: directory.0,
        moved: has_moved,
        bytes_max: quota.bytes_max,
        files_max: quota.files_max,
        bytes: quota.bytes,
        files: quota.files,
        counting: state != QuotaState::InForce,
        waits_for_space: state == QuotaState::WaitsForSpace,
    }
}
