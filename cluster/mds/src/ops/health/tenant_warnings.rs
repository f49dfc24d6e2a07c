//! Warnings about tenants that are full, or that a restore has left incomplete.

use super::phrases::LINES_MAX;
use crate::condition::Condition;
use crate::condition::Kind;
use spline_metadata::MetaState;
use spline_metadata::record::tenants::Provenance;
use spline_scheduler::topology::Topology;
use spline_types::ByteSize;

impl Condition {
    /// Adds the warnings of tenants.
    pub(crate) fn warn_of_tenants(&mut self, state: &MetaState, topology: &Topology) {
        for row in state.tenants().iter().filter(|it| topology.is_tenant_full(it)).take(LINES_MAX) {
            let name = row.tenant.name;
            let text = format!(
                "tenant {name} stores {}, which is all that it may, so its guests get no more space: \
                 have it delete snapshots and purge its trash, or run spline tenant set {name} \
                 --stored SIZE",
                ByteSize(topology.bytes_of_tenant(row.tenant.id))
            );
            self.warn_about(Kind::TenantFull, name.to_string(), text);
        }

        let found = state.tenants().iter().filter(|it| it.provenance != Provenance::Added);
        for row in found.filter(|_| !state.is_recovering()).take(LINES_MAX) {
            let name = row.tenant.name;
            let text = match row.provenance {
                Provenance::Nameless => format!(
                    "the restored metadata knows only the number of tenant {name}: start one of its \
                     hosts; if it has none, copy out what is needed of its volumes, delete them, and \
                     run spline tenant rm {name}"
                ),
                _ => format!(
                    "the restored metadata lacks the settings of tenant {name}, so it gets no new \
                     volumes: run spline tenant set {name} with the --size, --volumes, --pool and \
                     --key that it had"
                ),
            };
            self.warn_about(Kind::TenantFound, name.to_string(), text);
        }

        let distrusted = state.restored().into_iter().flat_map(|it| &it.distrusted);
        for volume in distrusted.filter_map(|id| state.volume(*id)).take(LINES_MAX) {
            let text = format!(
                "a host has sent an epoch, era or size for {} that can not be true, so the volume \
                 may refuse writes or give wrong data: look for a break-in on its tenant's hosts, \
                 restore a backup of the volume, and delete it",
                volume.name
            );
            self.warn_about(Kind::FalseNumbers, volume.name.to_string(), text);
        }
    }
}
