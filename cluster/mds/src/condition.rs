//! The condition of the cluster: what happens to writes, and the warnings. The status and the
//! metrics show it.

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
    pub(crate) const KINDS: [&'static str; 55] = [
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
        "no_pool",
        "outside_pool",
        "nvme_unserved",
        "nvme_one_portal",
    ];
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

    /// Adds that the metadata is one loss from standing still.
    pub(crate) fn warn_of_metadata(&mut self, text: String) {
        self.warn(Writes::GoOn, "metadata", text);
    }
}
