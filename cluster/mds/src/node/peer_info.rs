//! Peer info: what metadata servers tell each other beside raft. Raft does not say where a server
//! has moved, that one was removed, or that one runs on an old copy. Has no side effects.

use crate::storage::meta_log::Revision;
use spline_metadata::record::members::MemberId;
use spline_types::Level;
use std::net::SocketAddr;

/// What a metadata server says of itself, and of the receiver.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct PeerInfo {
    /// Its id; 0 before it has joined.
    pub id: MemberId,
    /// The uuid of its directory.
    pub store: String,
    /// Where others reach it.
    pub address: SocketAddr,
    /// The version of its build.
    pub version: String,
    /// The newest level that its build knows.
    pub newest_level: Level,
    /// The state of its metadata.
    pub revision: Revision,
    /// Whether it takes itself for the leader.
    pub leads: bool,
    /// Whether its data is known to be the newest.
    pub is_confirmed: bool,
    /// A leader that a gateway does not reach, although it reaches this server.
    pub unreached_leader: Option<MemberId>,
    /// What it knows of the receiver.
    pub to: Receiver,
}

/// What the sender of peer info knows of the receiver.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Receiver {
    /// The uuid of its directory; empty if it is unknown.
    pub store: String,
    /// It is no longer a member.
    pub is_removed: bool,
    /// It has acknowledged the log up to here.
    pub has_index: u64,
}

/// Why a server must end.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum Dismissal {
    /// An operator has removed it.
    #[error(
        "this metadata server was removed from its cluster: disable it, or empty data_dir and set \
         join to add it again"
    )]
    Removed,
    /// Its group was given up.
    #[error(
        "the metadata was restored on another server: move data_dir away and set join, to join \
         that one"
    )]
    Restored,
    /// It has forgotten entries, and perhaps votes.
    #[error(
        "this metadata server runs on an old copy of its data: start it on the newest data, or \
         move data_dir away, set join, and remove its old id with spline mds rm"
    )]
    OldCopy,
}

impl PeerInfo {
    /// The peer info of a process that is no member.
    pub(crate) fn of_outsider(store: String, address: SocketAddr) -> Self {
        Self {
            id: MemberId::default(),
            store,
            address,
            version: spline_process::VERSION.to_owned(),
            newest_level: Level::newest(),
            revision: Revision::default(),
            leads: false,
            is_confirmed: false,
            unreached_leader: None,
            to: Receiver::default(),
        }
    }

    /// Whether this peer info ends its receiver. That has the peer info `own`, and its log up to
    /// `index`; `is_alone` if it has the only vote.
    pub(crate) fn dismisses(&self, own: &Self, index: u64, is_alone: bool) -> Option<Dismissal> {
        if self.revision.history > own.revision.history {
            return Some(Dismissal::Restored);
        }
        if self.to.store != own.store || self.revision.history < own.revision.history {
            return None;
        }
        if self.to.is_removed {
            return Some(Dismissal::Removed);
        }
        // A later leader may have removed entries that the sender has not applied. The only voter
        // has made all entries itself.
        let must_have =
            if is_alone { self.revision.index } else { self.to.has_index.min(self.revision.index) };
        (must_have > index).then_some(Dismissal::OldCopy)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_newer_history_or_a_peer_info_for_this_directory_ends_it() {
        let peer_info = |history, to| PeerInfo {
            revision: Revision { history, index: 50 },
            to,
            ..PeerInfo::of_outsider("me".into(), ([127, 0, 0, 1], 1).into())
        };
        let own = peer_info(5, Receiver::default());
        let deposed =
            peer_info(5, Receiver { store: "me".into(), is_removed: false, has_index: 55 });
        assert_eq!(deposed.dismisses(&own, 51, false), None, "entries that were never committed");
        for (history, store, is_removed, has_index, is_alone, expected) in [
            (5, "me", false, 20, false, None),
            (5, "me", false, 21, false, Some(Dismissal::OldCopy)),
            (5, "me", false, 0, true, Some(Dismissal::OldCopy)),
            (5, "me", true, 0, false, Some(Dismissal::Removed)),
            (6, "me", false, 0, false, Some(Dismissal::Restored)),
            (4, "me", true, 21, true, None),
            (5, "another", true, 21, true, None),
            (6, "", false, 0, false, Some(Dismissal::Restored)),
        ] {
            let heard = peer_info(history, Receiver { store: store.into(), is_removed, has_index });
            assert_eq!(heard.dismisses(&own, 20, is_alone), expected, "{heard:?}");
        }
    }
}
