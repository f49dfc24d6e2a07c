//! The table of audited calls, with the fields that the log keeps. What is not named here, such as
//! a token, never gets there. Pure.

use crate::storage::audited_call::sanitizer::Details;
use prost::Message;
use spline_rpc::mds as pb;
use std::collections::{BTreeMap, HashMap};

/// An audited call.
pub(super) struct Action {
    /// Its path within the package.
    call: &'static str,
    /// Its name in the log.
    pub(super) name: &'static str,
    /// Reads its request. `None` if this one is not audited, or is no such message, which the
    /// service then refuses.
    pub(super) details: fn(&[u8]) -> Option<Details>,
}

/// Rows are `call => name, request { fields }`, and `if flag` if only requests with that flag
/// count.
macro_rules! actions {
    (
        $($call:literal => $name:literal, $request:ident { $($field:ident),* } $(if $flag:ident $(.$test:ident())?)?;)*
    ) => {
        &[$(Action {
            call: $call,
            name: $name,
            details: |bytes| {
                let pb::$request { $($field,)* $($flag,)? .. } = Message::decode(bytes).ok()?;
                $($flag$(.$test())?.then_some(())?;)?
                Some(details(&[$((stringify!($field), &$field)),*]))
            },
        }),*]
    };
}

const ACTIONS: &[Action] = actions! {
    "Volumes/Create" => "volume.create",
        CreateVolumeRequest { name, size_bytes, limits, pool, encrypt, kind };
    "Volumes/Resize" => "volume.resize", ResizeVolumeRequest { name, size_bytes };
    "Volumes/Rename" => "volume.rename", RenameVolumeRequest { name, new_name, force };
    "Volumes/SetLimits" => "volume.limit", SetLimitsRequest { name, changes };
    "Volumes/Delete" => "volume.delete", DeleteVolumeRequest { name, force, snapshots, purge };
    "Volumes/Label" => "volume.label", LabelRequest { name, changes };
    "Volumes/Protect" => "volume.protect", ProtectVolumeRequest { name, protected };
    "Moves/Start" => "volume.move", StartMoveRequest { name, pool, encrypt };
    "Moves/Cancel" => "volume.cancel_move", GetVolumeRequest { name };
    "Moves/Complete" => "volume.complete_move", GetVolumeRequest { name };
    "Trash/Restore" => "trash.restore", RestoreTrashRequest { id, name };
    "Trash/Purge" => "trash.purge", PurgeTrashRequest {};
    "Pools/Create" => "pool.create", PoolRequest { name, class, replicas };
    "Pools/Set" => "pool.set", PoolRequest { name, class, replicas, new_name };
    "Pools/Remove" => "pool.remove", RemovePoolRequest { name };
    "Quotas/Set" => "quota.set", SetQuotaRequest { prefix, max_bytes, max_volumes };
    "Keys/Add" => "key.add", AddKeyRequest { name };
    "Keys/Rotate" => "key.rotate", RotateKeyRequest { name, force };
    "Keys/Remove" => "key.remove", RemoveKeyRequest { name };
    "Keys/Require" => "pool.encrypt", RequireEncryptionRequest { pool, encrypt };
    "Keys/DeclarePlain" => "volume.declare_plain", DeclarePlainRequest { volume };
    "Nvme/Export" => "nvme.export", ExportNvmeRequest { volume, portals, hosts, networks, force };
    "Nvme/Allow" => "nvme.allow", AllowNvmeRequest { volume, host, secret, networks };
    "Nvme/Deny" => "nvme.deny", DenyNvmeRequest { volume, host };
    "Nvme/Remove" => "nvme.remove", RemoveNvmeRequest { volume, force };
    "FileSystems/Adopt" => "fs.adopt", AdoptFileSystemRequest { name };
    "Sessions/Open" => "volume.force_open", OpenSessionRequest { volume, gateway } if force;
    "Sessions/TakeOver" => "volume.take_over", OpenSessionRequest { volume, gateway };
    "Snapshots/Create" => "snapshot.create", CreateSnapshotsRequest { force, names };
    "Snapshots/Rename" => "snapshot.rename", RenameSnapshotRequest { name, new_name };
    "Snapshots/Label" => "snapshot.label", LabelRequest { name, changes };
    "Snapshots/Delete" => "snapshot.delete", SnapshotRequest { name };
    "Snapshots/Rollback" => "snapshot.rollback", RollbackRequest { name, force };
    "Snapshots/CreateClone" => "volume.clone",
        CreateCloneRequest { source, name, size_bytes, pool };
    "Cluster/Remove" => "disk.lose", RemoveChunkserverRequest { chunkserver_id, force };
    "Cluster/Upgrade" => "cluster.upgrade", UpgradeClusterRequest { force };
    "Cluster/Scrub" => "cluster.scrub", ScrubRequest { volume, bytes_per_second };
    "Disks/Drain" => "disk.drain", DisksRequest { what };
    "Disks/Keep" => "disk.keep", DisksRequest { what };
    "Disks/Forget" => "disk.remove", DisksRequest { what };
    "Disks/Lose" => "disk.lose", DisksRequest { what, force };
    "Disks/Maintain" => "disk.maintain", MaintainDisksRequest { what, seconds };
    "Disks/BalanceLeaders" => "cluster.balance", BalanceLeadersRequest {};
    "Salvage/Run" => "cluster.salvage", SalvageRequest { chunkservers } if confirmed;
    "Salvage/AcceptLoss" => "volume.accept_loss", GetVolumeRequest { name };
    "Members/Set" => "cluster.set", ClusterSettings { values };
    "Members/Remove" => "mds.remove", RemoveMemberRequest { id };
    "Recovery/Backup" => "mds.backup", BackupRequest {};
    "Recovery/AcceptLoss" => "mds.accept_loss", AcceptLossRequest {} if confirmed;
    "FileSystems/Evict" => "fs.evict", EvictMountsRequest { name, host, force };
    "FileSystems/SetQuota" => "fs.quota", SetDirectoryQuotaRequest { name, path, bytes_max, files_max };
    "FileSystems/Walk" => "fs.walk", WalkFilesRequest { name, action, path } if cursor.is_empty();
    "FileSystems/SetTier" => "fs.tier", SetTierRequest { name, off, store, after_seconds, keep_seconds, take_over };
    "Tasks/Flatten" => "volume.flatten", FlattenRequest { volume };
    "Tasks/Cancel" => "task.cancel", TaskRequest { id };
    "Backups/AddStore" => "store.add", BackupStore { name, url, endpoint };
    "Backups/RemoveStore" => "store.remove", RemoveStoreRequest { name };
    "Backups/Sweep" => "store.sweep", SweepStoreRequest { store, all_clusters };
    "Backups/Create" => "backup.create", CreateBackupRequest { source, store, name, full };
    "Backups/Delete" => "backup.delete", DeleteBackupRequest { id, store, pin };
    "Backups/Restore" => "backup.restore", RestoreBackupRequest { id, store, volume, lazy, pool };
    "Backups/Verify" => "backup.verify", VerifyBackupsRequest { id, store, percent };
    "Schedules/Set" => "schedule.set", SetScheduleRequest { volume, backups, store, rule };
    "Tenants/Add" => "tenant.add", TenantRequest
        { name, max_bytes, max_volumes, max_stored_bytes, pool, key };
    "Tenants/Set" => "tenant.set", TenantRequest
        { name, max_bytes, max_volumes, max_stored_bytes, pool, key };
    "Tenants/Remove" => "tenant.remove", NamedTenant { name };
    "Tenants/CollectGarbage" => "tenant.gc", NamedTenant { name };
    "Sites/Add" => "site.add", SiteRequest
        { name, fingerprint, prefix, pool, rate_bytes, addresses };
    "Sites/Set" => "site.set", SiteRequest
        { name, fingerprint, prefix, pool, rate_bytes, addresses };
    "Sites/Remove" => "site.remove", NamedSite { name };
    "Mirrors/Add" => "mirror.add", AddMirrorRequest { name, site, every_ms, volumes };
    "Mirrors/Remove" => "mirror.remove", MirrorRequest { name };
    "Mirrors/Pause" => "mirror.pause", MirrorRequest { name };
    "Mirrors/Resume" => "mirror.resume", MirrorRequest { name };
    "Mirrors/Verify" => "mirror.verify", MirrorRequest { name };
    "Mirrors/Test" => "mirror.test", TestMirrorRequest { name, prefix };
    "Mirrors/Promote" => "mirror.promote", MirrorRequest { name, force };
    "Mirrors/Demote" => "mirror.demote", MirrorRequest { name, force };
    "Tokens/Add" => "token.add", AddTokenRequest { name, role, prefix, seconds, tenant };
    "Tokens/Remove" => "token.remove", RemoveTokenRequest { name };
    "Tokens/LinkAsAdmin" => "token.link", LinkRequest { seconds };
    "Hosts/Add" => "host.add", AddHostsRequest { all, tenant, roles, names };
    "Hosts/Join" => "host.join", JoinHostRequest {};
    "Hosts/Remove" => "host.remove", RemoveHostRequest { name, force };
    "Hosts/OrderRenewal" => "host.renew", OrderRenewalRequest { names };
    "Hosts/MoveDisks" => "host.adopt", MoveDisksRequest { host, chunkservers };
    "Hosts/Close" => "cluster.close", CloseClusterRequest { force };
    "Hosts/Open" => "cluster.open", OpenClusterRequest { seconds, networks };
    "Hosts/ReplaceAuthority" => "authority.replace", ReplaceAuthorityRequest {};
};

/// The row for the path of a request.
pub(super) fn of(path: &str) -> Option<&'static Action> {
    let call = path.strip_prefix("/spline.mds.v1.")?;
    ACTIONS.iter().find(|action| action.call == call)
}

fn details(fields: &[(&str, &dyn Field)]) -> Details {
    let mut details = Details::default();
    fields.iter().for_each(|(key, field)| field.add_to(&mut details, key));
    details
}

/// A field of a request. One that is not set adds nothing.
trait Field {
    fn add_to(&self, details: &mut Details, key: &str);
}

trait Single: Default + PartialEq + ToString {}
impl Single for String {}
impl Single for bool {}
impl Single for u32 {}
impl Single for u64 {}

impl<T: Single> Field for T {
    fn add_to(&self, details: &mut Details, key: &str) {
        if *self != T::default() {
            details.add(key, &self.to_string());
        }
    }
}

impl<T: Single> Field for Vec<T> {
    fn add_to(&self, details: &mut Details, plural: &str) {
        let key = if plural == "addresses" { "address" } else { plural.trim_end_matches('s') };
        self.iter().for_each(|item| item.add_to(details, key));
    }
}

impl<T: Single> Field for Option<T> {
    fn add_to(&self, details: &mut Details, key: &str) {
        self.iter().for_each(|value| details.add(key, &value.to_string()));
    }
}

impl Field for HashMap<String, String> {
    fn add_to(&self, details: &mut Details, _: &str) {
        BTreeMap::from_iter(self).into_iter().for_each(|(key, value)| details.add(key, value));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use spline_rpc::required_roles::{self, RIGHTS, Role};

    #[test]
    fn every_call_of_admins_is_audited_unless_it_only_lists() {
        for right in RIGHTS
            .iter()
            .filter(|right| right.role == Role::Admin && right.call.starts_with("spline.mds."))
        {
            assert_ne!(
                of(&format!("/{}", right.call)).is_some(),
                right.call.ends_with("/List"),
                "{}",
                right.call
            );
        }
        for Action { call, .. } in ACTIONS {
            assert!(required_roles::of(&format!("/spline.mds.v1.{call}")).is_some(), "{call}");
        }
    }
}
