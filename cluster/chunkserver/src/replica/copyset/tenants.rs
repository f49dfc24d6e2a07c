//! What a replica refuses of tenants: new ids beyond their limit, and reads of public snapshots
//! that are not finished.
//!
//! Called by the service, before a command is logged. Must not know: who a tenant is.
//! Invariants: `tenant_is_confined`, `bounded`.

use super::Copyset;
use spline_types::{ChunkCommand, Fault, Unavailable};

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

        let fault = self.as_leader(Fault::NoSpace);
        self.shared.metrics.tenant_refusals.inc_by((fault == Fault::NoSpace).into());
        Err(fault)
    }
}
