//! The words by which servers tell a state, as enums. They are parsed once, when a reply arrives.
//!
//! A newer server may know more words. Such a word is kept, and is printed as it came.

use serde::{Serialize, Serializer};
use std::fmt;

/// Declares enums whose variants are words, in text and in JSON.
macro_rules! states {
    ($($(#[$comment:meta])* $name:ident { $($variant:ident = $word:literal),* $(,)? })*) => {$(
        $(#[$comment])*
        #[derive(Clone, PartialEq, Eq, Debug)]
        pub enum $name {
            $(#[doc = concat!("`\"", $word, "\"`")] $variant,)*
            /// Any other word.
            Other(String),
        }

        impl $name {
            /// The word.
            pub fn as_str(&self) -> &str {
                match self {
                    $(Self::$variant => $word,)*
                    Self::Other(word) => word,
                }
            }
        }

        impl From<String> for $name {
            fn from(word: String) -> Self {
                match word.as_str() {
                    $($word => Self::$variant,)*
                    _ => Self::Other(word),
                }
            }
        }

        /// The empty word, as in a message without this field.
        impl Default for $name {
            fn default() -> Self {
                String::new().into()
            }
        }

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.pad(self.as_str())
            }
        }

        impl Serialize for $name {
            fn serialize<S: Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
                to.serialize_str(self.as_str())
            }
        }
    )*};
}

states! {
    /// Whether a chunkserver or a file server runs. Only `spline cluster rm` says `removed`.
    ServerState { Up = "up", Down = "down", Gone = "gone", Removed = "removed" }
    /// Why a chunkserver should lead nothing, if there is a reason.
    ServerHealth {
        Ok = "ok", SlowDisk = "slow_disk", HangingDisk = "hanging_disk", BadNetwork = "bad_network",
        Unreported = "",
    }
    /// Whether a copyset has all its replicas, or at least a majority.
    CopysetState { Healthy = "healthy", Degraded = "degraded", Unavailable = "unavailable" }
    /// What happens to guests' writes in the worst case.
    GuestWrites {
        GoOn = "go_on", Refused = "refused", Wait = "wait", Unknown = "unknown", Unreported = "",
    }
    /// Those kinds of warnings on which programs act.
    WarningKind {
        Recovering = "recovering", GuestWaits = "guest_waits", TrashPurged = "trash_purged",
    }
    /// The part of a metadata server in its group.
    MemberRole { Leader = "leader", Follower = "follower", Learner = "learner" }
    /// Whether a host belongs to the cluster.
    HostState { Invited = "invited", Joined = "joined", Removed = "removed" }
    /// How far the replacement of the authority is.
    ReplacementPhase { Trusting = "trusting", Renewing = "renewing", Dropping = "dropping" }
    /// How far a chunkserver is with a scrub.
    ScrubState {
        Waiting = "waiting", Checking = "checking", Done = "done", Down = "down", Old = "old",
    }
    /// How safe the data of a volume is.
    VolumeHealth {
        Healthy = "healthy", Degraded = "degraded", LastReplica = "last_replica",
        Damaged = "damaged", Incomplete = "incomplete", Unavailable = "unavailable",
        Unknown = "unknown",
    }
    /// Whether a volume is deleted.
    VolumeState { Active = "active", Trash = "trash", Deleted = "deleted" }
    /// What a salvage has cost a volume.
    Verdict { Intact = "intact", Lost = "lost", Unknown = "unknown" }
    /// How far the move of a volume is.
    MoveState {
        Waiting = "waiting", Preparing = "preparing", Copying = "copying", Switching = "switching",
        Done = "done", Cancelled = "cancelled", Failed = "failed", Interrupted = "interrupted",
    }
    /// Whether a gateway serves a volume that it has open.
    SessionState { Serving = "serving", Fenced = "fenced", Reopening = "reopening" }
    /// What a task does.
    TaskKind {
        Flatten = "flatten", Backup = "backup", Sweep = "sweep", DeleteTier = "delete_tier",
        Verify = "verify", CopyTier = "copy_tier", Restore = "restore",
    }
    /// How far a task is.
    TaskState {
        Waiting = "waiting", Running = "running", Done = "done", Failed = "failed",
        Cancelled = "cancelled",
    }
    /// Whether a file system is served.
    FileSystemState {
        Closed = "closed", Waiting = "waiting", Opening = "opening", Grace = "grace",
        Serving = "serving",
    }
    /// Whether cold data goes to the tier of a file system, or comes back.
    TierMode { On = "on", Leaving = "leaving", Off = "off", InBackup = "in_backup" }
    /// What a portal does for an NVMe export.
    PortalState { Serving = "serving", Standby = "standby", Waiting = "waiting", Down = "down" }
    /// The part of one side in a mirror.
    MirrorRole { Primary = "primary", Demoting = "demoting", Standby = "standby" }
    /// What a mirror does.
    MirrorState {
        Pairing = "pairing", FirstCopy = "first_copy", Mirroring = "mirroring",
        RollingBack = "rolling_back", Paused = "paused", Restored = "restored",
        SplitBrain = "split_brain",
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn known_and_unknown_words_are_printed_as_they_came() {
        for (word, state) in [
            ("go_on", GuestWrites::GoOn),
            ("", GuestWrites::Unreported),
            ("newer", GuestWrites::Other("newer".into())),
        ] {
            assert_eq!(GuestWrites::from(word.to_owned()), state);
            assert_eq!(state.to_string(), word);
            assert_eq!(serde_json::to_value(&state).expect("writes"), word);
        }
    }
}
