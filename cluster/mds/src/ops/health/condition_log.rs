//! Logs the condition of the cluster: one message when it gets worse, and one when it improves.
//!
//! Called by [`crate::ops::chunkservers`] with each tick. `cluster status` shows the current
//! condition, the log its history.

use crate::condition::{Condition, Warning, Writes};
use std::collections::BTreeSet;

/// The warnings that were logged and still hold: their kinds and subjects.
#[derive(Debug, Default)]
pub(crate) struct LoggedWarnings {
    warnings: BTreeSet<(&'static str, String)>,
}

/// A change to log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Change {
    /// A new warning.
    Worse(Warning, Writes),
    /// No warning of this kind holds any more.
    Better(&'static str, Writes),
}

impl LoggedWarnings {
    /// The changes since the last call.
    pub(crate) fn changes(&mut self, condition: &Condition) -> Vec<Change> {
        let writes = condition.writes;
        let key = |warning: &Warning| (warning.kind, warning.subject.clone());
        let before =
            std::mem::replace(&mut self.warnings, condition.warnings.iter().map(key).collect());
        let holds = |kind: &&str| condition.warnings.iter().any(|warning| warning.kind == *kind);
        let over: BTreeSet<_> =
            before.iter().map(|(kind, _)| *kind).filter(|kind| !holds(kind)).collect();
        let better = over.into_iter().map(|kind| Change::Better(kind, writes));
        let worse = condition.warnings.iter().filter(|warning| !before.contains(&key(warning)));
        worse.map(|warning| Change::Worse(warning.clone(), writes)).chain(better).collect()
    }
}

/// The text to log when a kind of warning no longer holds.
fn remedied(kind: &str) -> &str {
    match kind {
        "no_copysets" => "the cluster has copysets and accepts writes",
        "unavailable" => "all copysets serve reads and writes again",
        "full" => "all copysets accept writes that need new space",
        "degraded" => "all copysets have all their replicas",
        "stopped" => "no replica has failed",
        "down" => "no chunkserver with replicas is down",
        "address" => "every chunkserver with replicas has an address that others can reach",
        "out_of_reach" => "all chunkservers with replicas can be reached by the others",
        "damaged" => "no damaged block is known any more",
        "differing" => "no replicas are known to differ any more",
        "one_zone" => "the replicas of every copyset are in different zones",
        "one_host" => "the replicas of every copyset are on different hosts",
        "old_copy" => "this metadata server runs on its newest data",
        "recovering" => "the restored metadata waits for nobody any more",
        "other_cluster" => "no process of another cluster calls this metadata server",
        "refusals" => "no chunkserver refuses connections any more",
        "unknown_replicas" => "this metadata server knows the copysets of all replicas",
        "waiting" => "no chunkserver waits to join",
        "level" => "the cluster has the level of this build",
        "last_replica" => "no copyset is down to its last replica",
        "lagging" => "no replica lags behind its leader",
        "metadata" => "the metadata survives the loss of a server again",
        "nearly_full" => "no disk is nearly full",
        "pool_nearly_full" => "no pool is nearly full",
        "trash_purged" => "no trash has been purged early for a day",
        "site_unreached" => "all sites are reached",
        "mirror_behind" => "no mirror is behind",
        "split_brain" => "no mirror has two primaries",
        "tenant_full" => "no tenant stores all that it may",
        "tenant_found" => "all tenants have their settings",
        "false_numbers" => "no volume has numbers that can not be true",
        "no_pool" => "every disk has a pool",
        "outside_pool" => "all replicas lie in their pools",
        "nvme_unserved" => "all NVMe exports are served",
        "nvme_one_portal" => "no NVMe export is served by its last portal",
        "quorum_lost" => "no copyset lacks its quorum for good",
        "lost_data" => "no volume is read-only after a salvage",
        "refused_directory" => "no chunkserver's directory is refused any more",
        "two_replicas" => "no pool has two replicas",
        "nvme_one_path" => "no NVMe host lacks a second path",
        "store_differs" => "all workers see the same backup stores",
        "wrapping_key_missing" => "every open volume could be opened again with its gateway's keys",
        "move_stopped" => "no move has failed or stands still",
        "move_in_doubt" => "no move is in doubt",
        "file_system_unserved" => "no file system fails to be served",
        "mounts_waiting" => "no mount waits for a file server",
        "mounts_silent" => "no mount is silent",
        "file_system_full" => "no open file system is nearly full",
        "file_server_down" => "no file server is shown as down",
        "no_file_server" => "a file server runs, or none is needed",
        "clock_jump" => "the clock of the metadata leader is trusted again",
        "no_place" => "every change of replicas has a place",
        "unknown_servers" => "no unknown chunkserver reports any more",
        "builds" => "all chunkservers run the build of this metadata server",
        "no_worker" => "no task waits for a worker any more",
        "worker_address" => "no worker has an address that only its own host reaches",
        "backup_unserved" => "no restored volume lacks a worker any more",
        "task_failed" => "no failure of a task is left",
        "schedule_failed" => "no schedule fails any more",
        "schedule_stale" => "every schedule from before the restore of the metadata is set again",
        "backup_damaged" => "no damage in backup stores is left to report",
        "backup_mismatch" => "the alarm of a backup's comparison was dismissed",
        "open" => "the cluster is closed",
        "plain" => "nobody speaks plain text any more",
        "copied_key" => "nobody shows an old or unknown certificate any more",
        "moved_disk" => "every chunkserver runs on its own host",
        "worker_role" => "no worker runs on a host without that role any more",
        "no_certificate" => "the leading metadata server has a certificate",
        "replacing" => "the replacement of the authority waits for nobody",
        "key_missing" => "the metadata servers have the authority's key",
        "guest_waits" => "no gateway reports a request that waits",
        "silent_gateway" => "no gateway with open volumes has lately fallen silent",
        "hanging_disk" => "no disk hangs",
        "slow_disk" => "no disk counts as slow",
        "bad_network" => "no chunkserver counts as badly reached",
        "relayed" => "all gateways reach their chunkservers directly",
        other => other,
    }
}

impl Change {
    /// Logs the change.
    pub(crate) fn log(&self) {
        match self {
            Self::Worse(Warning { kind, text, .. }, writes) => {
                tracing::warn!(warning = kind, writes = writes.name(), "{text}");
            }
            Self::Better(kind, writes) => {
                tracing::info!(over = kind, writes = writes.name(), "{}", remedied(kind));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn condition(warnings: &[(&'static str, &str)]) -> Condition {
        let warning = |(kind, text): &(&'static str, &str)| Warning {
            kind,
            text: (*text).to_owned(),
            subject: if *kind == "down" { text } else { "" }.to_owned(),
        };
        Condition { writes: Writes::Wait, warnings: warnings.iter().map(warning).collect() }
    }

    /// The kinds that are logged, and whether the condition got worse.
    fn logged(
        log: &mut LoggedWarnings,
        warnings: &[(&'static str, &str)],
    ) -> Vec<(&'static str, bool)> {
        let changes = log.changes(&condition(warnings)).into_iter().map(|change| match change {
            Change::Worse(warning, _) => (warning.kind, true),
            Change::Better(kind, _) => (kind, false),
        });
        changes.collect()
    }

    #[test]
    fn each_change_is_logged_once() {
        let mut log = LoggedWarnings::default();
        assert_eq!(logged(&mut log, &[]), []);
        let worse = [("unavailable", "in 9 of 12 copysets"), ("down", "chunkserver 1 is down")];
        assert_eq!(logged(&mut log, &worse), [("unavailable", true), ("down", true)]);
        assert_eq!(logged(&mut log, &worse), [], "it was said");
        let healing =
            [("unavailable", "in 3 of 12 copysets"), ("down", "chunkservers 1, 2 are down")];
        assert_eq!(
            logged(&mut log, &healing),
            [("down", true)],
            "another chunkserver, but no line for each copyset"
        );
        assert_eq!(logged(&mut log, &healing[1..]), [("unavailable", false)]);
        assert_eq!(logged(&mut log, &[]), [("down", false)]);
        assert_eq!(logged(&mut log, &worse[..1]), [("unavailable", true)], "again");
    }

    #[test]
    fn every_kind_has_words_for_its_end() {
        // While the metadata server starts, nothing is logged.
        for kind in Warning::KINDS.into_iter().filter(|kind| *kind != "starting") {
            assert_ne!(remedied(kind), kind);
        }
    }
}
