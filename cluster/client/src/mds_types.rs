//! Types for calls to the metadata server. Called by `client` and `route`. Must never know
//! generated types, which are used only in `transport/mds.rs`.

use crate::keyring::UnlockedKey;
use crate::layer::Layer;
use spline_keys::{KeyError, WrappedKey};
use spline_rpc::cluster_id::OtherCluster;
use spline_types::{
    AssignmentId, ChunkserverId, CopysetId, Epoch, Era, Fault, Geometry, MoveId, MoveRecord,
    OnUnavailable, SegmentIndex, Unavailable, VolumeId, VolumeKind, VolumeLimits, VolumeName,
};
use spline_wire::Party;
use spline_wire::chunk_messages::EndedSessions;
use std::collections::HashMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

/// Why a call to the metadata server failed.
#[derive(thiserror::Error, Clone, PartialEq, Eq, Debug)]
pub enum MetaError {
    /// There is no such volume.
    #[error("{message} (mds={address})")]
    NotFound {
        /// Who said so.
        address: String,
        /// Its words.
        message: String,
    },
    /// The name belongs to another volume than the one that was expected.
    #[error("{message} (mds={address})")]
    Replaced {
        /// Who said so.
        address: String,
        /// Its words.
        message: String,
    },
    /// The volume has moved.
    #[error("the volume has moved; spline volume info shows its new name")]
    Moved(VolumeId, MoveRecord),
    /// The metadata server refused the call.
    #[error("{message} (mds={address})")]
    Refused {
        /// Who said so.
        address: String,
        /// What it means.
        fault: Fault,
        /// Its words.
        message: String,
    },
    /// No metadata server answered. Whether the last one executed the call is unknown.
    #[error(
        "no metadata server answers; check that it runs and that the address is right: {tried}"
    )]
    Unreachable {
        /// Each address with its error.
        tried: String,
    },
    /// Only metadata servers of another cluster answered. Their answers are ignored.
    #[error("{other} mds={address}{remedy}")]
    OtherCluster {
        /// Who answered.
        address: String,
        /// Both clusters.
        other: OtherCluster,
        /// What to do if the other cluster is the right one.
        remedy: String,
    },
    /// The volume is encrypted, and this host can not unwrap its key.
    #[error("the volume is encrypted, and {0}")]
    Key(#[from] KeyError),
    /// The answer is invalid.
    #[error(
        "metadata server returned an invalid answer; check that both have the same version: \
         {what} (mds={address})"
    )]
    BadReply {
        /// Who said so.
        address: String,
        /// What is wrong.
        what: String,
    },
}

impl MetaError {
    /// The fault of a request that fails with this error.
    pub fn fault(&self) -> Fault {
        match self {
            Self::NotFound { .. } | Self::Replaced { .. } | Self::Moved(..) => Fault::Fenced,
            Self::Refused { fault, .. } => *fault,
            Self::Unreachable { .. } | Self::OtherCluster { .. } | Self::Key(_) => {
                Fault::Unavailable(Unavailable::Unreachable)
            }
            Self::BadReply { .. } => Fault::Internal,
        }
    }
}

/// Conditions for opening a session. By default it is opened unless another gateway holds the
/// volume.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct SessionOptions {
    /// Take the volume from another gateway even if its lease has not run out.
    pub force: bool,
    /// The session that this one continues. Refused if another gateway has held the volume since.
    pub resumes: Option<Epoch>,
    /// The identity of the volume that is meant. Refused if the name belongs to another one.
    pub known: Option<VolumeId>,
    /// Refused unless this is the volume's newest session.
    pub newest: Option<Epoch>,
    /// Open the volume although it has moved.
    pub ignores_redirect: bool,
    /// The move whose source has led the caller to the volume.
    pub moved_by: Option<MoveId>,
    /// The caller is the file server with this assignment. It takes the volume from any other.
    pub assignment: Option<AssignmentId>,
    /// The caller receives a round of a mirror. It needs no key, and writes the data as it is
    /// stored.
    pub receives: bool,
    /// The caller is the move that encrypts a plain volume of a tenant with a key.
    pub encrypts: bool,
}

/// A newly opened session.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct OpenedSession {
    /// The volume.
    pub volume: VolumeId,
    /// What exports know it by. Unlike its id, this outlasts a move that keeps the name.
    pub identity: VolumeId,
    /// Its name.
    pub name: String,
    /// The history of the metadata that knows the session. Each restore begins a newer one.
    pub history: u64,
    /// Its size and block size.
    pub geometry: Geometry,
    /// The session's number.
    pub epoch: Epoch,
    /// The first session since which no other gateway has held the volume. Clients of any session
    /// since then may be served by this one.
    pub run_since: Epoch,
    /// The previous session was closed, or there was none, so nobody else can still write. False if
    /// the metadata server does not say.
    pub given_back: bool,
    /// Earlier sessions that begin no more reads once this one sends its first command. Copysets
    /// then do not wait for their grants.
    pub ended: Option<EndedSessions>,
    /// A salvage has cost it data, or may have, and no operator has accepted that yet.
    pub read_only: bool,
    /// What happens to requests while the cluster can not serve them.
    pub on_unavailable: OnUnavailable,
    /// What its clients may do together. Changes while the session is open.
    pub limits: VolumeLimits,
    /// How long the session lasts without a renewal.
    pub lease: Duration,
    /// The copysets of every allocated segment's chunks, 64 for each segment.
    pub segments: HashMap<SegmentIndex, Arc<[CopysetId]>>,
    /// The era in which the session begins.
    pub era: Era,
    /// What lies below a clone, the nearest first. The clone has every segment of the first.
    pub layers: Arc<[Layer]>,
    /// A salvage may have lost its flatten. Without a layer, gaps in its clone bitmaps are zeros.
    pub zero_gaps: bool,
    /// The key of an encrypted volume.
    pub key: Option<UnlockedKey>,
    /// What it remembers of moves.
    pub move_record: MoveRecord,
    /// What it holds.
    pub kind: VolumeKind,
    /// Of a file system. Each rollback raises it.
    pub generation: u64,
    /// It was created empty as a file system, and no server has reported it formatted.
    pub may_format: bool,
}

/// The snapshot that is to be opened.
#[derive(Clone, Copy, Debug)]
pub(crate) enum WhichSnapshot<'a> {
    Named(&'a VolumeName),
    Known(VolumeId, Era),
}

/// A newly opened snapshot.
#[derive(Debug)]
pub(crate) struct OpenedSnapshot {
    pub(crate) snapshot: (VolumeId, Era),
    pub(crate) geometry: Geometry,
    pub(crate) on_unavailable: OnUnavailable,
    pub(crate) lease: Duration,
    /// The snapshot itself, then those below it.
    pub(crate) layers: Arc<[Layer]>,
    pub(crate) key: Option<WrappedKey>,
    /// Whether all chunkservers know requests for a diff.
    pub(crate) has_diffs: bool,
    pub(crate) oldest_base: Era,
    pub(crate) tier_store: Option<String>,
    pub(crate) kind: VolumeKind,
}

/// The result of a renewal.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Renewal {
    /// How long the sessions last from now.
    pub lease: Duration,
    /// One for each session that was renewed. After a restore of the metadata, some may be missing
    /// for a while.
    pub sessions: Vec<RenewedSession>,
}

/// One session of a renewal.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct RenewedSession {
    /// The volume.
    pub volume: VolumeId,
    /// The session's epoch. The same volume may have another session here, under another name.
    pub epoch: Epoch,
    /// Whether the gateway still holds the session.
    pub state: SessionState,
}

/// The state of a session.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum SessionState {
    /// The gateway still holds the session.
    Alive {
        /// Size of the volume, bytes. Changes with a resize.
        size: u64,
        /// The volume's name. Changes with a rename.
        name: String,
        /// The volume's limits.
        limits: VolumeLimits,
        /// It is exported over NVMe, so only its portals may begin to write it.
        has_nvme_export: bool,
    },
    /// A newer session exists, or the volume is gone.
    Lost,
    /// The destination of a migration has the newer session.
    TakenOver,
}

impl SessionState {
    pub(crate) const fn is_over(&self) -> bool {
        !matches!(self, Self::Alive { .. })
    }
}

/// Routes, as the metadata server knows them.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(crate) struct RouteUpdate {
    pub(crate) addresses: HashMap<ChunkserverId, SocketAddr>,
    /// Those of them that are on this host.
    pub(crate) local: Vec<ChunkserverId>,
    /// Which chunkserver is expected at each address.
    pub(crate) parties: HashMap<SocketAddr, Party>,
    pub(crate) copysets: HashMap<CopysetId, (Vec<ChunkserverId>, Option<ChunkserverId>)>,
}
