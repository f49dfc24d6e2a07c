//! The condition of the cluster: what happens to writes, and the warnings. The status and the
//! metrics show it.

use crate::clock::Reading;

/// What happens to writes of the worst affected guests.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Writes {
    /// They are executed.
    #[default]
    GoOn,
    /// Unknown, because this metadata server has just started, or a gateway is silent.
    Unknown,
    /// Writes that need new space fail; others are executed.
    Refused,
    /// Reads and writes wait.
    Wait,
}

impl Writes {
    /// All of them.
    pub(crate) const ALL: [Self; 4] = [Self::GoOn, Self::Unknown, Self::Refused, Self::Wait];

    /// The name for programs and metric labels.
    pub(crate) const fn name(self) -> &'static str {
        match self {
            Self::GoOn => "go_on",
            Self::Unknown => "unknown",
            Self::Refused => "refused",
            Self::Wait => "wait",
        }
    }
}

/// A problem that an operator should solve.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Warning {
    /// One of [`Warning::KINDS`].
    pub kind: &'static str,
    /// The problem and its remedy.
    pub text: String,
    /// What it is about, without figures that change all the time. It is logged again when this
    /// changes.
    pub(crate) subject: String,
}

impl Warning {
    /// All kinds.
    pub(crate) const KINDS: [&'static str; 77] = [
        "no_copysets",
        "starting",
        "unavailable",
        "full",
        "degraded",
        "stopped",
        "down",
        "address",
        "out_of_reach",
        "damaged",
        "differing",
        "one_zone",
        "one_host",
        "old_copy",
        "recovering",
        "other_cluster",
        "refusals",
        "unknown_replicas",
        "waiting",
        "level",
        "last_replica",
        "lagging",
        "metadata",
        "nearly_full",
        "no_place",
        "unknown_servers",
        "builds",
        "no_worker",
        "worker_address",
        "backup_unserved",
        "task_failed",
        "schedule_failed",
        "schedule_stale",
        "backup_damaged",
        "backup_mismatch",
        "open",
        "plain",
        "copied_key",
        "moved_disk",
        "worker_role",
        "no_certificate",
        "replacing",
        "key_missing",
        "guest_waits",
        "silent_gateway",
        "hanging_disk",
        "slow_disk",
        "bad_network",
        "relayed",
        "pool_nearly_full",
        "trash_purged",
        "tenant_full",
        "tenant_found",
        "false_numbers",
        "no_pool",
        "outside_pool",
        "nvme_unserved",
        "nvme_one_portal",
        "quorum_lost",
        "lost_data",
        "refused_directory",
        "two_replicas",
        "clock_jump",
        "nvme_one_path",
        "store_differs",
        "wrapping_key_missing",
        "move_stopped",
        "move_in_doubt",
        "file_system_unserved",
        "mounts_waiting",
        "mounts_silent",
        "file_system_full",
        "file_server_down",
        "no_file_server",
        "site_unreached",
        "mirror_behind",
        "split_brain",
    ];

    /// The kinds with which guests wait or get errors, or data is lost or one failure from it.
    const CRITICAL: [&'static str; 16] = [
        "no_copysets",
        "unavailable",
        "full",
        "damaged",
        "differing",
        "old_copy",
        "recovering",
        "last_replica",
        "guest_waits",
        "nvme_unserved",
        "backup_damaged",
        "quorum_lost",
        "lost_data",
        "file_system_unserved",
        "mounts_waiting",
        "split_brain",
    ];

    /// `critical` or `warning`.
    pub(crate) fn severity(&self) -> &'static str {
        if Self::CRITICAL.contains(&self.kind) { "critical" } else { "warning" }
    }
}

/// The condition of the cluster as guests experience it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Condition {
    /// What happens to writes.
    pub writes: Writes,
    /// The problems; first those that affect writes.
    pub warnings: Vec<Warning>,
}

impl Condition {
    pub(crate) fn warn(&mut self, writes: Writes, kind: &'static str, text: String) {
        self.writes = self.writes.max(writes);
        self.warnings.push(Warning { kind, text, subject: String::new() });
    }

    /// Adds a warning that does not affect writes, and is logged for each `subject`.
    pub(crate) fn warn_about(&mut self, kind: &'static str, subject: String, text: String) {
        self.warnings.push(Warning { kind, text, subject });
    }

    /// Adds that the leader's clock has jumped, if it has.
    pub(crate) fn warn_of_clock(&mut self, clock: Reading) {
        let Some(left) = clock.doubted_for else { return };
        let text = format!(
            "the clock of the metadata leader has jumped by {} s; the trash and tokens expire by \
             the earlier time for another {} min: correct the clock, or restart that metadata \
             server if its clock is right now",
            (clock.latest_ms - clock.earliest_ms) / 1000,
            left.as_secs() / 60
        );
        self.warn(Writes::GoOn, "clock_jump", text);
    }

    /// Adds that the metadata is one loss from standing still.
    pub(crate) fn warn_of_metadata(&mut self, text: String) {
        self.warn(Writes::GoOn, "metadata", text);
    }
}
