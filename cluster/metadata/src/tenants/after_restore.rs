//! Tenants after a restore. Some were added since the backup was made, and their hosts may have
//! told copysets any number.
//!
//! The ids of volumes have the number of a tenant. Its name comes from the policy that chunkservers
//! keep, from the certificate of one of its hosts, or from the name that a gateway reports.

use super::{NAMELESS, public_tenant};
use crate::command::recovery::RecoveryReport;
use crate::record::tenants::{HEADROOM, Provenance, TenantRow, TenantSettings};
use crate::{MetaState, RESTORE_GAP};
use spline_trust::{Tenant, TenantTerms};
use spline_types::limits::SEGMENT_BYTES;
use spline_types::{TenantId, TenantName, VolumeId, VolumeName};

/// The label for the name that a volume has lost to a tenant.
const FORMER_NAME: &str = "former-name";
/// Most volumes that are named for their false numbers.
const DISTRUSTED_MAX: usize = 64;
/// Gaps that restores may have added beyond the clock.
const SPARE_GAPS: u64 = 1024;
/// The bound lies an eighth above the clock, so it rises faster than restores raise the counters.
const LEAD_DIVISOR: u64 = 8;
const MS_PER_MINUTE: u64 = 60_000;
/// A restore finds so many ids of each tenant, and volumes of so many bytes, or more if its limits
/// allow that. They may have been raised since the backup.
const FOUND_IDS_MIN: u64 = 4000;
const FOUND_BYTES_MIN: u64 = 1 << 50;

impl MetaState {
    /// Whether an id, epoch or era that was reported of a volume can be true. A higher one would
    /// use the cluster's counters up. Only the hosts of tenants are distrusted.
    pub fn is_plausible(&self, volume: VolumeId, number: u64) -> bool {
        // The history is the time of the last restore.
        let minute = self.history() / MS_PER_MINUTE;
        let bound = (minute + minute / LEAD_DIVISOR + SPARE_GAPS).saturating_mul(RESTORE_GAP);
        let tenant = volume.tenant();
        tenant.is_operator()
            || (tenant != TenantId::RESERVED && number.max(volume.number()) <= bound)
    }

    /// As [`Self::is_plausible`], and notes a volume for the status if it is not.
    pub(crate) fn believes(&mut self, volume: VolumeId, number: u64) -> bool {
        let is_plausible = self.is_plausible(volume, number);
        if let Some(restored) = self.counters.restored.as_mut()
            && !is_plausible
            && restored.distrusted.len() < DISTRUSTED_MAX
            && self.volumes.contains_key(&volume)
        {
            restored.distrusted.insert(volume);
        }
        is_plausible
    }

    /// Whether the hosts of this id's tenant have not invented too many volumes yet.
    pub(crate) fn has_room_for(&self, id: VolumeId) -> bool {
        let Some(row) = self.tenants().get(id.tenant()) else { return true };
        let limit = match row.provenance {
            Provenance::Nameless => FOUND_IDS_MIN,
            _ => FOUND_IDS_MIN.max(u64::from(row.ids_max) * HEADROOM),
        };
        (self.ids_of(id.tenant()).count() as u64) < limit
    }

    /// Whether a tenant's volume can have this size, beside its others. A layer takes a row for
    /// each GiB, so invented sizes would use the memory up.
    pub(crate) fn believes_size(&mut self, id: VolumeId, size: u64) -> bool {
        let is_known = self.owner(id).is_some_and(|volume| size <= volume.size);
        if id.tenant().is_operator() || id.tenant() == TenantId::PUBLIC || is_known {
            return true;
        }

        let settings = self.tenants().get(id.tenant()).map(|row| row.settings);
        let limit = settings.and_then(|it| it.max_bytes.max(it.stored_limit())).unwrap_or(0);
        let others = self.volumes_of(id.tenant()).filter(|it| it.id != id);
        let total = others.fold(size, |sum, it| sum.saturating_add(it.size));
        total <= FOUND_BYTES_MIN.max(limit.saturating_mul(HEADROOM)) || self.believes(id, u64::MAX)
    }

    /// Whether a gateway's report has a size that can be true, and no segment beyond that.
    pub(crate) fn believes_report(&mut self, id: VolumeId, told: &RecoveryReport) -> bool {
        let all = told.layers.iter().map(|layer| &layer.segments).chain([&told.segments]);
        let last = all.filter_map(|segments| segments.keys().next_back()).max();
        let start = last.map_or(0, |index| u64::from(*index) * SEGMENT_BYTES);
        self.believes_size(id, told.size) && (start <= told.size || self.believes(id, u64::MAX))
    }

    /// The name of a tenant, also of one that has no row yet.
    pub(crate) fn name_of_tenant(&self, id: TenantId) -> TenantName {
        self.tenants().get(id).map_or_else(|| nameless(id).tenant.name, |row| row.tenant.name)
    }

    /// Gives the tenant of a volume that was found a row.
    pub(crate) fn find_tenant_of(&mut self, volume: VolumeId) {
        let id = volume.tenant();
        if !id.is_operator() && self.tenants().get(id).is_none() {
            self.put_tenant(nameless(id));
            self.settle_names();
        }
    }

    /// Takes a tenant whose terms nobody has told.
    pub(crate) fn find_tenant(&mut self, tenant: Tenant) {
        if self.tenants().get(tenant.id).is_none_or(|row| row.provenance == Provenance::Nameless) {
            let ids_max = TenantTerms::IDS_MAX_DEFAULT;
            self.find_tenants(&[TenantTerms { tenant, ids_max, stored_bytes_max: None }]);
        }
    }

    /// Takes the tenants of a policy from after the backup.
    pub(crate) fn find_tenants(&mut self, later: &[TenantTerms]) {
        let revision = self.register.revision;
        later.iter().for_each(|terms| self.take_terms(terms));
        if self.register.revision != revision {
            self.settle_names();
        }
    }

    fn take_terms(&mut self, &TenantTerms { tenant, ids_max, stored_bytes_max }: &TenantTerms) {
        let known = self.tenants().get(tenant.id).cloned();
        if let Some(old) = known.as_ref().filter(|row| row.provenance != Provenance::Nameless) {
            // A limit that was raised since must not stop the tenant's guests.
            let mut row = TenantRow { ids_max: old.ids_max.max(ids_max), ..old.clone() };
            let limit = old.settings.stored_limit();
            if stored_bytes_max > limit && (limit.is_some() || old.provenance == Provenance::Found)
            {
                row.settings.max_stored_bytes = stored_bytes_max;
            }
            if row != *old && old.tenant == tenant {
                self.put_tenant(row);
            }
            return;
        }

        // Of two tenants with one name, the older was removed.
        let is_public = tenant.id == TenantId::PUBLIC;
        match self.tenants().named(tenant.name).map(|row| row.tenant) {
            _ if is_public != (tenant.name == public_tenant().name) => return,
            _ if tenant.name.as_str().starts_with(NAMELESS) => return,
            Some(other) if other.id > tenant.id => return,
            Some(other) => {
                self.forget_tenant(other);
                self.put_tenant(nameless(other.id));
            }
            None => {}
        }

        known.iter().for_each(|row| self.forget_tenant(row.tenant));
        let settings = TenantSettings { max_stored_bytes: stored_bytes_max, ..Default::default() };
        let provenance = if is_public { Provenance::Added } else { Provenance::Found };
        self.put_tenant(TenantRow { tenant, settings, ids_max, provenance });
    }

    /// Renames each volume whose name belongs to another tenant than its id.
    fn settle_names(&mut self) {
        let is_foreign =
            |id: VolumeId, name: &VolumeName| self.tenants().id_for(name.as_str()) != id.tenant();
        let wrong = self.owners().filter(|it| is_foreign(it.id, &it.name));
        for (id, old) in Vec::from_iter(wrong.map(|it| (it.id, it.name.clone()))) {
            let Some(name) = self.moved_name(id, &old).or_else(|| self.found_name(id).ok()) else {
                continue;
            };
            self.change_volume(id, |volume| {
                volume.attributes.labels.insert(FORMER_NAME.into(), old.to_string());
                (volume.name, volume.attributes.former_name) = (name, None);
            });
        }
    }

    /// The same name below the present name of the volume's tenant, if that is free.
    fn moved_name(&self, id: VolumeId, old: &VolumeName) -> Option<VolumeName> {
        let (tenant, (_, rest)) = (self.tenants().get(id.tenant())?, old.as_str().split_once('/')?);
        let name = format!("{}/{rest}", tenant.tenant.name).parse().ok()?;
        self.owners_named(&name).is_empty().then_some(name)
    }
}

fn nameless(id: TenantId) -> TenantRow {
    if id == TenantId::PUBLIC {
        return TenantRow::unlimited(public_tenant());
    }
    let name = format!("{NAMELESS}{id}").parse().expect("a valid name");
    TenantRow { provenance: Provenance::Nameless, ..TenantRow::unlimited(Tenant { id, name }) }
}
