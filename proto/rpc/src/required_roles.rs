//! The table of all calls, and who may make them.
//!
//! Called by the [`guard`](crate::guard). Has no side effects. A call that is not in the table is
//! refused.

/// The role that a call requires.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Role {
    /// Whoever reaches the port. The call itself checks a token.
    Joiner,
    /// Any user of this host, and any host of the cluster.
    Reader,
    /// An operator: root, or a member of the group `spline-admin`.
    Admin,
    /// A gateway.
    Gateway,
    /// A worker.
    Worker,
    /// A gateway or a worker.
    GatewayOrWorker,
    /// A chunkserver.
    Chunkserver,
    /// A metadata server.
    Mds,
    /// Any process with the key of a host.
    Server,
}

impl Role {
    /// The name of the role in the documentation.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Joiner => "whoever has a join token",
            Self::Server => "servers",
            Self::Reader => "anybody",
            Self::Admin => "admins",
            Self::Gateway => "gateways",
            Self::Worker => "workers",
            Self::GatewayOrWorker => "gateways and workers",
            Self::Chunkserver => "chunkservers",
            Self::Mds => "metadata servers",
        }
    }
}

/// A call, and who may make it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Right {
    /// Path of the call, without the leading slash.
    pub call: &'static str,
    /// The required role.
    pub role: Role,
    /// What the call does, as it reads after "may".
    pub does: &'static str,
    /// The call is about volumes, and its service keeps to the [prefix](crate::token::covers) of a
    /// token. Operators may make it.
    pub is_scoped: bool,
    /// Signers may make the call. If it is about hosts, its service keeps to their limits.
    pub is_for_signers: bool,
    /// Hosts with the role `mount` may make the call, and no other. If it is about file systems,
    /// its service keeps to the host's [prefix](crate::token::covers).
    pub is_for_mounts: bool,
    /// The hosts of tenants may make the call, and no other without a token. Its service checks
    /// each name and each id against the [scope](crate::token::Scope).
    pub is_for_tenants: bool,
}

impl Right {
    /// A tenant's host mounts too.
    const fn and_mounts(self) -> Self {
        Self { is_for_mounts: true, ..self.and_tenants() }
    }

    const fn and_tenants(self) -> Self {
        Self { is_for_tenants: true, ..self }
    }

    /// The lowest role of a token that may make the call, in the documentation.
    pub const fn token_role(&self) -> &'static str {
        match (self.role, self.is_scoped) {
            (Role::Reader, _) => "viewer",
            (Role::Admin, true) => "operator",
            (Role::Admin, false) => "admin",
            _ => "none",
        }
    }
}

const fn right(call: &'static str, role: Role, does: &'static str) -> Right {
    Right {
        call,
        role,
        does,
        is_scoped: false,
        is_for_signers: false,
        is_for_mounts: false,
        is_for_tenants: false,
    }
}

const fn scoped(call: &'static str, role: Role, does: &'static str) -> Right {
    Right { is_scoped: true, ..right(call, role, does) }
}

const fn for_signers(call: &'static str, role: Role, does: &'static str) -> Right {
    Right { is_for_signers: true, ..right(call, role, does) }
}

/// All calls.
pub const RIGHTS: &[Right] = &[
    scoped("spline.mds.v1.Volumes/List", Role::Reader, "list volumes").and_tenants(),
    scoped("spline.mds.v1.Volumes/Get", Role::Reader, "look at a volume").and_tenants(),
    scoped("spline.mds.v1.Volumes/Create", Role::Admin, "create a volume"),
    scoped("spline.mds.v1.Volumes/Resize", Role::Admin, "resize a volume"),
    scoped("spline.mds.v1.Volumes/Rename", Role::Admin, "rename a volume"),
    scoped("spline.mds.v1.Volumes/SetLimits", Role::Admin, "limit a volume"),
    scoped("spline.mds.v1.Volumes/Label", Role::Admin, "label a volume"),
    scoped("spline.mds.v1.Volumes/Protect", Role::Admin, "protect a volume"),
    scoped("spline.mds.v1.Volumes/Delete", Role::Admin, "delete a volume"),
    scoped("spline.mds.v1.Trash/List", Role::Reader, "list the trash").and_tenants(),
    scoped("spline.mds.v1.Trash/Restore", Role::Admin, "restore a volume from the trash"),
    scoped("spline.mds.v1.Trash/Purge", Role::Admin, "purge the trash"),
    scoped("spline.mds.v1.Pools/List", Role::Reader, "list pools").and_tenants(),
    right("spline.mds.v1.Pools/Create", Role::Admin, "create a pool"),
    right("spline.mds.v1.Pools/Set", Role::Admin, "change a pool"),
    right("spline.mds.v1.Pools/Remove", Role::Admin, "remove a pool"),
    scoped("spline.mds.v1.Quotas/List", Role::Reader, "list quotas").and_tenants(),
    right("spline.mds.v1.Quotas/Set", Role::Admin, "change a quota"),
    scoped("spline.mds.v1.Keys/List", Role::Reader, "list wrapping keys").and_tenants(),
    right("spline.mds.v1.Keys/Add", Role::Admin, "add a wrapping key"),
    right("spline.mds.v1.Keys/Rotate", Role::Admin, "change the wrapping key"),
    right("spline.mds.v1.Keys/Remove", Role::Admin, "remove a wrapping key"),
    right("spline.mds.v1.Keys/Require", Role::Admin, "make a pool encrypt"),
    right("spline.mds.v1.Keys/DeclarePlain", Role::Admin, "declare a found volume plain"),
    scoped("spline.mds.v1.Snapshots/List", Role::Reader, "list snapshots").and_tenants(),
    scoped("spline.mds.v1.Snapshots/Children", Role::Reader, "list clones").and_tenants(),
    scoped("spline.mds.v1.Snapshots/Diff", Role::Reader, "list where snapshots differ")
        .and_tenants(),
    scoped("spline.mds.v1.Snapshots/Create", Role::Admin, "create snapshots"),
    scoped("spline.mds.v1.Snapshots/Rename", Role::Admin, "rename a snapshot"),
    scoped("spline.mds.v1.Snapshots/Label", Role::Admin, "label a snapshot"),
    scoped("spline.mds.v1.Snapshots/Delete", Role::Admin, "delete a snapshot"),
    scoped("spline.mds.v1.Snapshots/Rollback", Role::Admin, "roll a volume back"),
    scoped("spline.mds.v1.Snapshots/CreateClone", Role::Admin, "create a clone"),
    right("spline.mds.v1.Eras/Follow", Role::Gateway, "take part in snapshots as a gateway")
        .and_tenants(),
    right("spline.mds.v1.Eras/OpenSnapshot", Role::GatewayOrWorker, "open a snapshot for reading")
        .and_tenants(),
    right(
        "spline.mds.v1.Eras/KeepSnapshot",
        Role::GatewayOrWorker,
        "keep a snapshot open for reading",
    )
    .and_tenants(),
    right("spline.mds.v1.Cluster/Status", Role::Reader, "look at the cluster"),
    right("spline.mds.v1.Cluster/Routes", Role::Reader, "look up where data lies").and_tenants(),
    right("spline.mds.v1.Cluster/Remove", Role::Admin, "give up a chunkserver"),
    right("spline.mds.v1.Cluster/Upgrade", Role::Admin, "raise the cluster's level"),
    right("spline.mds.v1.Cluster/Scrub", Role::Admin, "have all disks checked"),
    right("spline.mds.v1.Cluster/ScrubStatus", Role::Reader, "look at the check of the disks"),
    right("spline.mds.v1.Disks/Look", Role::Reader, "look at drains and maintenances"),
    right("spline.mds.v1.Disks/Drain", Role::Admin, "drain chunkservers"),
    right("spline.mds.v1.Disks/Keep", Role::Admin, "end a drain or a maintenance"),
    right("spline.mds.v1.Disks/Forget", Role::Admin, "remove empty chunkservers"),
    right("spline.mds.v1.Disks/Lose", Role::Admin, "give up chunkservers"),
    right("spline.mds.v1.Disks/Maintain", Role::Admin, "maintain chunkservers"),
    right("spline.mds.v1.Disks/BalanceLeaders", Role::Admin, "balance leaders"),
    right("spline.mds.v1.Disks/Announce", Role::Chunkserver, "start as a chunkserver"),
    right("spline.mds.v1.Salvage/Run", Role::Admin, "salvage copysets"),
    scoped("spline.mds.v1.Salvage/Losses", Role::Reader, "look at the losses of a volume")
        .and_tenants(),
    scoped("spline.mds.v1.Salvage/AcceptLoss", Role::Admin, "accept the losses of a volume"),
    right("spline.mds.v1.Salvage/Report", Role::Gateway, "report losses as a gateway")
        .and_tenants(),
    right("spline.mds.v1.Cluster/Register", Role::Chunkserver, "join the cluster as a chunkserver"),
    right("spline.mds.v1.Cluster/Heartbeat", Role::Chunkserver, "report as a chunkserver"),
    right("spline.mds.v1.Members/List", Role::Reader, "look at the metadata servers").and_mounts(),
    right("spline.mds.v1.Members/Settings", Role::Reader, "look at the cluster's settings"),
    right("spline.mds.v1.Members/Set", Role::Admin, "change the cluster's settings"),
    right("spline.mds.v1.Members/Remove", Role::Admin, "remove a metadata server"),
    right("spline.mds.v1.Members/Join", Role::Mds, "join the cluster as a metadata server"),
    right("spline.mds.v1.Members/Greet", Role::Mds, "speak as a metadata server"),
    for_signers("spline.mds.v1.Hosts/List", Role::Reader, "list hosts"),
    right("spline.mds.v1.Hosts/ShowAuthority", Role::Reader, "look at the authority"),
    for_signers("spline.mds.v1.Hosts/Add", Role::Admin, "add hosts"),
    for_signers("spline.mds.v1.Hosts/Remove", Role::Admin, "remove a host"),
    right("spline.mds.v1.Hosts/OrderRenewal", Role::Admin, "have keys renewed"),
    right("spline.mds.v1.Hosts/MoveDisks", Role::Admin, "give disks to another host"),
    right("spline.mds.v1.Hosts/Close", Role::Admin, "close the cluster"),
    right("spline.mds.v1.Hosts/Open", Role::Admin, "open the cluster"),
    right("spline.mds.v1.Hosts/ReplaceAuthority", Role::Admin, "replace the authority"),
    right("spline.mds.v1.Hosts/Join", Role::Joiner, "join the cluster as a host"),
    right("spline.mds.v1.Hosts/Follow", Role::Server, "follow the policy as a server").and_mounts(),
    right("spline.mds.v1.Hosts/Renew", Role::Server, "renew the key of a host").and_mounts(),
    right("spline.mds.v1.Hosts/FetchKeys", Role::Mds, "fetch the authority's key"),
    right("spline.mds.v1.Recovery/Backup", Role::Admin, "back up the metadata"),
    right("spline.mds.v1.Recovery/AcceptLoss", Role::Admin, "accept a loss after a restore"),
    right(
        "spline.mds.v1.Recovery/Attend",
        Role::Chunkserver,
        "help to restore metadata as a chunkserver",
    ),
    right("spline.mds.v1.Recovery/Testify", Role::Gateway, "help to restore metadata as a gateway")
        .and_tenants(),
    right("spline.mds.v1.Sessions/Open", Role::Gateway, "open a volume as a gateway").and_tenants(),
    right("spline.mds.v1.Sessions/Renew", Role::Gateway, "keep volumes open as a gateway")
        .and_tenants(),
    right("spline.mds.v1.Sessions/Close", Role::Gateway, "close a volume as a gateway")
        .and_tenants(),
    right(
        "spline.mds.v1.Sessions/AllocateSegment",
        Role::Gateway,
        "take space for a volume as a gateway",
    )
    .and_tenants(),
    right("spline.mds.v1.Sessions/Wait", Role::Gateway, "wait for a volume as a gateway")
        .and_tenants(),
    right(
        "spline.mds.v1.Sessions/StopWaiting",
        Role::Gateway,
        "stop waiting for a volume as a gateway",
    )
    .and_tenants(),
    right("spline.mds.v1.Sessions/TakeOver", Role::Gateway, "take a volume over as a gateway")
        .and_tenants(),
    right("spline.mds.v1.Sessions/RecordMove", Role::Gateway, "move a volume as a gateway")
        .and_tenants(),
    scoped("spline.mds.v1.Moves/Start", Role::Admin, "move a volume within the cluster"),
    scoped("spline.mds.v1.Moves/Cancel", Role::Admin, "cancel a move within the cluster"),
    right("spline.mds.v1.Moves/Complete", Role::Admin, "declare a move complete"),
    right("spline.mds.v1.Moves/Switch", Role::Gateway, "switch a move as a gateway").and_tenants(),
    right("spline.mds.v1.Gateways/Poll", Role::Gateway, "report as a gateway").and_tenants(),
    scoped("spline.mds.v1.Nvme/List", Role::Reader, "list NVMe exports"),
    scoped("spline.mds.v1.Nvme/Export", Role::Admin, "export a volume over NVMe"),
    scoped("spline.mds.v1.Nvme/Allow", Role::Admin, "allow an NVMe host"),
    scoped("spline.mds.v1.Nvme/Deny", Role::Admin, "deny an NVMe host"),
    scoped("spline.mds.v1.Nvme/Remove", Role::Admin, "remove an NVMe export"),
    right("spline.mds.v1.Nvme/Poll", Role::Gateway, "serve NVMe exports as a portal"),
    scoped("spline.mds.v1.FileSystems/List", Role::Reader, "list file systems").and_mounts(),
    scoped("spline.mds.v1.FileSystems/Adopt", Role::Admin, "make a volume a file system"),
    right("spline.mds.v1.FileSystems/Locate", Role::Gateway, "reach a file system").and_mounts(),
    right("spline.mds.v1.FileSystems/Describe", Role::Gateway, "find the chunks of a file system"),
    scoped("spline.mds.v1.FileSystems/Inspect", Role::Reader, "look at mounts and locks")
        .and_mounts(),
    scoped("spline.mds.v1.FileSystems/Evict", Role::Admin, "evict mounts"),
    scoped("spline.mds.v1.FileSystems/ListQuotas", Role::Reader, "list directory quotas")
        .and_mounts(),
    scoped("spline.mds.v1.FileSystems/SetQuota", Role::Admin, "change a directory quota"),
    scoped("spline.mds.v1.FileSystems/Walk", Role::Admin, "fetch or verify the data of files"),
    scoped("spline.mds.v1.FileSystems/SetTier", Role::Admin, "change the tier of a file system"),
    right("spline.mds.v1.FileSystems/DescribeTier", Role::Worker, "use a store as a file server"),
    right("spline.mds.v1.FileSystems/NoteTier", Role::Gateway, "report a tier as a file server"),
    right("spline.mds.v1.FileSystems/Poll", Role::Gateway, "report as a file server"),
    right("spline.mds.v1.FileSystems/MarkFormatted", Role::Gateway, "format as a file server"),
    scoped("spline.mds.v1.Tasks/List", Role::Reader, "list tasks"),
    scoped("spline.mds.v1.Tasks/Get", Role::Reader, "look at a task"),
    scoped("spline.mds.v1.Tasks/Flatten", Role::Admin, "flatten a clone"),
    scoped("spline.mds.v1.Tasks/Cancel", Role::Admin, "cancel a task"),
    scoped("spline.mds.v1.Backups/ListStores", Role::Reader, "list backup stores"),
    right("spline.mds.v1.Backups/AddStore", Role::Admin, "add a backup store"),
    right("spline.mds.v1.Backups/RemoveStore", Role::Admin, "remove a backup store"),
    scoped("spline.mds.v1.Backups/List", Role::Admin, "list backups"),
    scoped("spline.mds.v1.Backups/Create", Role::Admin, "back up a volume"),
    scoped("spline.mds.v1.Backups/Delete", Role::Admin, "delete a backup"),
    scoped("spline.mds.v1.Backups/Restore", Role::Admin, "restore a backup"),
    right("spline.mds.v1.Backups/Verify", Role::Admin, "have backups checked"),
    right("spline.mds.v1.Backups/Sweep", Role::Admin, "have a backup store swept"),
    scoped("spline.mds.v1.Schedules/List", Role::Reader, "list schedules"),
    scoped("spline.mds.v1.Schedules/Set", Role::Admin, "change a schedule"),
    right("spline.mds.v1.Workers/Poll", Role::Worker, "take tasks as a worker"),
    right("spline.mds.v1.Workers/Finish", Role::Worker, "end a task as a worker"),
    right("spline.mds.v1.Workers/Answer", Role::Worker, "speak for a backup store as a worker"),
    right("spline.mds.v1.Workers/FindLayer", Role::Worker, "serve a backup as a worker"),
    scoped("spline.mds.v1.Activity/Top", Role::Reader, "look at the load of volumes and disks")
        .and_tenants(),
    right("spline.mds.v1.Activity/ReportVolumes", Role::Gateway, "report load as a gateway")
        .and_tenants(),
    right("spline.mds.v1.Activity/ReportWaits", Role::Gateway, "report waits as a gateway")
        .and_tenants(),
    right("spline.mds.v1.Activity/ReportDisk", Role::Chunkserver, "report load as a chunkserver"),
    right("spline.mds.v1.Tokens/List", Role::Admin, "list tokens"),
    right("spline.mds.v1.Tokens/Add", Role::Admin, "add a token"),
    right("spline.mds.v1.Tokens/Remove", Role::Admin, "remove a token"),
    for_signers("spline.mds.v1.Tokens/Check", Role::Reader, "check tokens").and_tenants(),
    right("spline.mds.v1.Tokens/LinkAsAdmin", Role::Admin, "log in to the console as an admin"),
    right("spline.mds.v1.Tokens/LinkAsViewer", Role::Reader, "log in to the console as a viewer"),
    right("spline.mds.v1.Tokens/Redeem", Role::Reader, "use a link to the console"),
    right("spline.mds.v1.Tokens/LogOut", Role::Reader, "log out of the console"),
    scoped("spline.mds.v1.Tenants/List", Role::Reader, "list tenants").and_tenants(),
    right("spline.mds.v1.Tenants/Add", Role::Admin, "add a tenant"),
    right("spline.mds.v1.Tenants/Set", Role::Admin, "change a tenant"),
    right("spline.mds.v1.Tenants/Remove", Role::Admin, "remove a tenant"),
    right("spline.mds.v1.Tenants/CollectGarbage", Role::Admin, "delete the garbage of a tenant"),
    right("spline.mds.v1.Sites/List", Role::Reader, "list sites"),
    right("spline.mds.v1.Sites/Add", Role::Admin, "add a site"),
    right("spline.mds.v1.Sites/Set", Role::Admin, "change a site"),
    right("spline.mds.v1.Sites/Remove", Role::Admin, "remove a site"),
    right("spline.mds.v1.Mirrors/List", Role::Reader, "list mirrors"),
    right("spline.mds.v1.Mirrors/Add", Role::Admin, "add a mirror"),
    right("spline.mds.v1.Mirrors/Remove", Role::Admin, "remove a mirror"),
    right("spline.mds.v1.Mirrors/Pause", Role::Admin, "pause a mirror"),
    right("spline.mds.v1.Mirrors/Resume", Role::Admin, "resume a mirror"),
    right("spline.mds.v1.Mirrors/Verify", Role::Admin, "verify a mirror"),
    right("spline.mds.v1.Mirrors/Test", Role::Admin, "clone the point of a mirror"),
    right("spline.mds.v1.Mirrors/Promote", Role::Admin, "promote a mirror"),
    right("spline.mds.v1.Mirrors/Demote", Role::Admin, "demote a mirror"),
    right("spline.mds.v1.MirrorWork/Poll", Role::Worker, "serve sites as a worker"),
    right("spline.mds.v1.MirrorWork/Meet", Role::Worker, "speak for a site as a worker"),
    right("spline.mds.v1.MirrorWork/Cut", Role::Worker, "cut a round as a worker"),
    right("spline.mds.v1.MirrorWork/Verified", Role::Worker, "end a verification as a worker"),
    right("spline.mds.v1.MirrorWork/Accept", Role::Worker, "create a standby as a worker"),
    right("spline.mds.v1.MirrorWork/Receive", Role::Worker, "begin a round as a worker"),
    right("spline.mds.v1.MirrorWork/Advance", Role::Worker, "end a round as a worker"),
    right("spline.mds.v1.Audit/List", Role::Admin, "read the audit log"),
    right("spline.gateway.v1.Gateway/Status", Role::Reader, "look at the gateway"),
    right("spline.gateway.v1.Gateway/CloseVolume", Role::Admin, "close a volume of the gateway"),
    right("spline.gateway.v1.Gateway/TakeOver", Role::Admin, "take a volume over"),
    right("spline.gateway.v1.Gateway/Upgrade", Role::Admin, "upgrade the gateway"),
    right("spline.gateway.v1.Gateway/Locate", Role::Admin, "open a volume to describe it"),
    right("spline.gateway.v1.Gateway/StartMove", Role::Admin, "move a volume"),
    right("spline.gateway.v1.Gateway/CancelMove", Role::Admin, "cancel a move"),
    right("spline.gateway.v1.Gateway/ForgetMove", Role::Admin, "forget that a volume has moved"),
];

/// The entry for the path of a request.
pub fn of(path: &str) -> Option<&'static Right> {
    let call = path.strip_prefix('/')?;
    RIGHTS.iter().find(|right| right.call == call)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeSet;
    use std::path::Path;

    #[test]
    fn every_call_has_one_row_and_every_row_a_call() {
        let dir = Path::new(env!("CARGO_MANIFEST_DIR")).join("proto");
        let files: Vec<_> = std::fs::read_dir(&dir)
            .expect("protos")
            .map(|entry| entry.expect("entry").file_name())
            .filter(|name| Path::new(name).extension().is_some_and(|ending| ending == "proto"))
            .collect();
        let compiled = protox::compile(files, [dir]).expect("compiles");
        let mut calls = BTreeSet::new();
        for file in &compiled.file {
            for service in &file.service {
                let call = |method: &str| format!("{}.{}/{method}", file.package(), service.name());
                calls.extend(service.method.iter().map(|method| call(method.name())));
            }
        }
        let rows: BTreeSet<String> = RIGHTS.iter().map(|right| right.call.to_owned()).collect();
        assert_eq!(rows, calls);
        assert_eq!(rows.len(), RIGHTS.len(), "one row each");
    }

    #[test]
    fn the_documentation_has_the_same_table() {
        let page =
            Path::new(env!("CARGO_MANIFEST_DIR")).join("../../docs/reference/permissions.md");
        let page = std::fs::read_to_string(page).expect("reads");
        let told: Vec<&str> = page.lines().filter(|line| line.starts_with("| `spline.")).collect();
        let rows: Vec<String> = RIGHTS
            .iter()
            .map(|right @ Right { call, role, does, is_scoped, is_for_signers, .. }| {
                let prefix = if *is_scoped { ", also with a prefix" } else { "" };
                let signer = if *is_for_signers { ", or signer" } else { "" };
                let (who, token) = (role.name(), right.token_role());
                let mounts = match (right.is_for_mounts, right.is_for_tenants) {
                    (true, _) => ", also with the role mount or tenant",
                    (false, true) => ", also with the role tenant",
                    (false, false) => "",
                };
                format!("| `{call}` | {does} | {who}{mounts} | {token}{prefix}{signer} |")
            })
            .collect();
        assert_eq!(told, rows, "docs/reference/permissions.md should say:\n{}\n", rows.join("\n"));
    }

    #[test]
    fn a_call_without_a_row_has_no_right() {
        assert_eq!(of("/spline.mds.v1.Volumes/Delete").map(|right| right.role), Some(Role::Admin));
        for path in [
            "",
            "/",
            "spline.mds.v1.Volumes/Delete",
            "/spline.mds.v1.Volumes/Delete/",
            "/spline.mds.v1.Volumes/Wipe",
        ] {
            assert_eq!(of(path), None, "{path}");
        }
    }
}
