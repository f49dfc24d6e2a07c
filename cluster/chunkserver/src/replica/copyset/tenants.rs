//! What a replica refuses of tenants: new ids and new space beyond their limits, and reads of
//! public snapshots that are not finished.
//!
//! Called by the service and the copyset, before a command is logged. Must not know: who a tenant
//! is. Invariants: `tenant_is_confined`, `bounded`.

use super::Copyset;
use spline_types::{ChunkCommand, ChunkOp, Fault, Unavailable};

impl Copyset {
    /// Lets another tenant read a public snapshot only if the metadata server has listed it. A read
    /// seals its era, so any other would let the reader spoil later snapshots.
    ///
    /// # Errors
    /// `Unavailable` until then.
    pub fn ensure_published(&self, command: &ChunkCommand) -> Result<(), Fault> {
        let fence = self.fence();
        let (volume, era) = (command.chunk.volume, command.view.era);
        // The read itself refuses a snapshot that is dead.
        if era < fence.eras_of(volume).living.before || fence.is_deleted(volume) {
            return Ok(());
        }
        Err(Fault::Unavailable(Unavailable::NotLeader))
    }

    /// Refuses the request of a tenant's host if it would leave a trace of one more id than the
    /// tenant may have here.
    ///
    /// # Errors
    /// `NoSpace`.
    pub fn ensure_room_for_id(
        &self,
        command: &ChunkCommand,
        ids_max: impl FnOnce() -> usize,
    ) -> Result<(), Fault> {
        let (fence, store, volume) = (self.fence(), &self.shared.store, command.chunk.volume);
        if fence.knows(volume) || store.first_volume_in(volume..=volume).is_some() {
            return Ok(());
        }

        let all = volume.tenant().volume_ids();
        let stored = std::iter::successors(store.first_volume_in(all.clone()), |last| {
            store.first_volume_in(last.next()?..=*all.end())
        });
        let ids = fence.volumes_in(all.clone()) + stored.filter(|it| !fence.knows(*it)).count();
        if ids < ids_max() {
            return Ok(());
        }
        Err(self.refusal_for_space())
    }

    /// Refuses a change that needs a slot or a map, if the volume's tenant may have no more.
    pub(super) fn ensure_tenant_has_space(
        &self,
        command: &ChunkCommand,
        only_bitmaps: bool,
    ) -> Result<(), Fault> {
        let tenant = command.chunk.volume.tenant();
        if tenant.is_operator() {
            return Ok(());
        }
        let is_full = self.server.full_tenants.load().contains(&tenant);
        if !is_full && !self.server.tenants_at_map_limit.load().contains(&tenant) {
            return Ok(());
        }

        let store = &self.shared.store;
        let now = self.fence().eras_of(command.chunk.volume).moment(command.view.era);
        let needs_map = match store.get(command.chunk) {
            Some(chunk) => chunk.map().history.is_needed(now),
            None => command.op != ChunkOp::Discard || command.view.layered,
        };
        if needs_map || (is_full && !only_bitmaps && store.missing(command, now).lasting > 0) {
            return Err(self.refusal_for_space());
        }
        Ok(())
    }

    /// A follower may lag, and its `NoSpace` would reach a guest.
    fn refusal_for_space(&self) -> Fault {
        if self.group.status().role != spline_raft::Role::Leader {
            return Fault::Unavailable(Unavailable::NotLeader);
        }
        self.shared.metrics.tenant_refusals.inc();
        Fault::NoSpace
    }
}
