//! Opens a volume and allocates its segments as a gateway does, with the client by which gateways
//! find the leader.
//!
//! Called by [`crate::metadata`], [`crate::large_cluster`] and [`crate::replicated`].

use spline_harness::cluster::START_LIMIT;
use spline_harness::wait_until;
use spline_rpc::mds as pb;
use spline_rpc::metadata_leader::{Call, Leader, Repeat};
use spline_types::Level;
use std::collections::BTreeSet;
use std::time::Duration;
use tokio::runtime::{Builder, Runtime};

/// A call that may be repeated.
pub(crate) const CALL: Call<'static> = Call { cluster: None, repeat: Repeat::Harmless };
/// Longest wait for an answer, more than an election takes.
pub(crate) const CALL_LIMIT: Duration = Duration::from_secs(5);

/// The sessions of one volume.
pub(crate) struct Opener {
    runtime: Runtime,
    leader: Leader,
    open: pb::OpenSessionRequest,
    next: pb::AllocateSegmentRequest,
    copysets: BTreeSet<u32>,
}

impl Opener {
    pub(crate) fn new(addresses: Vec<String>, volume: &str) -> anyhow::Result<Self> {
        let runtime = Builder::new_multi_thread().worker_threads(1).enable_all().build()?;
        let open = pb::OpenSessionRequest {
            volume: volume.into(),
            gateway: "bench".into(),
            newest_level: Level::newest().get(),
            ..Default::default()
        };
        Ok(Self {
            runtime,
            leader: Leader::new(addresses, CALL_LIMIT),
            open,
            next: Default::default(),
            copysets: BTreeSet::new(),
        })
    }

    /// Claims to know this level, which may be that of a newer build.
    pub(crate) fn at_level(mut self, level: u32) -> Self {
        self.open.newest_level = level;
        self
    }

    /// The copysets of the segments that it has allocated.
    pub(crate) fn copysets(&self) -> &BTreeSet<u32> {
        &self.copysets
    }

    /// Opens a new session, as soon as a server leads.
    pub(crate) fn open(&mut self) -> anyhow::Result<()> {
        let opened = wait_until("the volume to open", START_LIMIT, || {
            let asked = self.leader.ask(CALL, pb::sessions::Open, self.open.clone());
            Ok(Some(self.runtime.block_on(asked)?.message))
        })?;
        self.next.volume_id = opened.volume.unwrap_or_default().id;
        self.next.epoch = opened.epoch;
        self.next.index = opened.segments.len() as u32;
        Ok(())
    }

    /// Allocates the first segment that the volume lacks.
    pub(crate) fn allocate(&mut self) -> anyhow::Result<()> {
        let asked = self.leader.ask(CALL, pb::sessions::AllocateSegment, self.next);
        let segment = self.runtime.block_on(asked)?.message;
        self.copysets.extend(segment.copysets);
        self.next.index += 1;
        Ok(())
    }

    /// Ends the session, so that a gateway need not wait for its lease.
    pub(crate) fn close(self) -> anyhow::Result<()> {
        let close = pb::CloseSessionRequest {
            volume_id: self.next.volume_id,
            epoch: self.next.epoch,
            needs: None,
        };
        let asked = self.leader.ask(CALL, pb::sessions::Close, close);
        self.runtime.block_on(asked)?;
        Ok(())
    }
}
