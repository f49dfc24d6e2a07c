//! Quotas, and the sums of promised bytes that they and the pools have.
//!
//! The sums follow each change of a volume's row, so a check costs the same with any number of
//! volumes.

use super::MetaState;
use super::record::Volume;
use super::record::pools::{Promised, Quota};
use super::row_key::Key;
use crate::refusal::Refusal;
use spline_types::{ByteSize, VolumeName};
use std::collections::BTreeMap;

/// Most quotas beside those of tenants. One row has all of them.
const QUOTAS_MAX: usize = 2000;

/// The quotas by their prefixes.
pub(crate) type Quotas = BTreeMap<String, Quota>;

/// All beginnings of a name, and the name itself.
fn prefixes(name: &VolumeName) -> impl Iterator<Item = &str> {
    (1..=name.as_str().len()).filter_map(|end| name.as_str().get(..end))
}

impl MetaState {
    /// The quotas.
    pub fn quotas(&self) -> &Quotas {
        &self.quotas
    }

    /// Checks that a volume of this name and size fits into its quotas, in place of `old`. What
    /// does not add to a quota passes even if that is exceeded already.
    ///
    /// # Errors
    /// `NoSpace`, with the quota.
    pub fn may_promise(
        &self,
        name: &VolumeName,
        size: u64,
        old: Option<&Volume>,
    ) -> Result<(), Refusal> {
        for (prefix, quota) in prefixes(name).filter_map(|it| self.quotas.get_key_value(it)) {
            let counted = old.filter(|old| old.name.as_str().starts_with(prefix));
            let more = size.saturating_sub(counted.map_or(0, |old| old.size));
            let Promised { bytes, volumes } = quota.promised;
            let is_of_tenant = self
                .tenants()
                .owning(prefix)
                .is_some_and(|it| it.tenant.name.volume_prefix() == *prefix);
            let raise = if is_of_tenant {
                "have the cluster's admin raise it with spline tenant set"
            } else {
                "raise it with spline quota set"
            };

            if let Some(max) = quota.max_volumes.filter(|max| counted.is_none() && volumes >= *max)
            {
                return Err(Refusal::no_space(format!(
                    "the quota of {prefix} allows no more volumes; delete one, or {raise}: \
                     name={name} volumes={volumes} limit={max}"
                )));
            }
            if let Some(max) =
                quota.max_bytes.filter(|max| more > 0 && bytes.saturating_add(more) > *max)
            {
                return Err(Refusal::no_space(format!(
                    "the quota of {prefix} has {} of {} left, and {} are needed; delete volumes, or \
                     {raise}: name={name}",
                    ByteSize(max.saturating_sub(bytes)),
                    ByteSize(max),
                    ByteSize(more)
                )));
            }
        }
        Ok(())
    }

    pub(super) fn set_quota(&mut self, prefix: &str, quota: Quota) -> Result<(), Refusal> {
        let tenant_of = |prefix: &str| {
            let name = self.tenants().owning(prefix)?.tenant.name;
            (name.volume_prefix() == prefix).then_some(name)
        };
        if let Some(tenant) = tenant_of(prefix) {
            return Err(Refusal::invalid(format!(
                "this is the quota of a tenant, change it with spline tenant set {tenant}: \
                 prefix={prefix}"
            )));
        }

        let is_new = quota.has_limit() && !self.quotas.contains_key(prefix);
        if is_new && self.quotas.keys().filter(|it| tenant_of(it).is_none()).count() >= QUOTAS_MAX {
            return Err(Refusal::no_space(format!(
                "the cluster has too many quotas, remove some: limit={QUOTAS_MAX}"
            )));
        }
        self.put_quota(prefix, quota);
        Ok(())
    }

    /// A quota without limits is removed.
    pub(super) fn put_quota(&mut self, prefix: &str, mut quota: Quota) {
        self.changed.insert(Key::Quotas);
        if !quota.has_limit() {
            self.quotas.remove(prefix);
            return;
        }

        quota.promised = Promised::default();
        for volume in self.volumes.values().filter(|it| it.name.as_str().starts_with(prefix)) {
            quota.promised.count(volume.size, true);
        }
        self.quotas.insert(prefix.to_owned(), quota);
    }

    /// Adds a volume to the sums of its pool and its quotas, or takes it out.
    pub(super) fn count_promise(&mut self, volume: &Volume, exists: bool) {
        if let Ok(pool) = self.pools.get_mut(volume.attributes.pool) {
            pool.promised.count(volume.size, exists);
        }
        for prefix in prefixes(&volume.name) {
            if let Some(quota) = self.quotas.get_mut(prefix) {
                quota.promised.count(volume.size, exists);
            }
        }
    }

    /// Computes all sums from the rows.
    pub(super) fn count_promises(&mut self) {
        self.pools.iter_mut().for_each(|pool| pool.promised = Promised::default());
        self.quotas.values_mut().for_each(|quota| quota.promised = Promised::default());

        let volumes = std::mem::take(&mut self.volumes);
        volumes.values().for_each(|volume| self.count_promise(volume, true));
        self.volumes = volumes;
    }
}
