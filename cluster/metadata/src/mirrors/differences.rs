//! What the volumes of the two sides must have in common, beside their data. Each site may rename
//! its own, and none can shrink, so a difference is shown and not undone.

use crate::MetaState;
use crate::record::Volume;
use crate::record::keys::KnownKey;
use crate::record::mirrors::{Mirror, Role};
use crate::refusal::Refusal;
use spline_keys::{KeyId, WrappedKey};
use spline_types::{ByteSize, TenantName, VolumeName};

/// Whom a volume and its wrapping key belong to.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Ownership {
    /// The volume is not the operator's. Its name tells the tenant.
    pub has_tenant: bool,
    /// The key is not the operator's, so the hosts of a tenant have it.
    pub key_has_tenant: bool,
}

/// What a side tells the other of one volume.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct VolumeSummary {
    /// Its name.
    pub name: VolumeName,
    /// Size in bytes.
    pub size: u64,
    /// `None` if it is plain.
    pub wrapping_key: Option<KeyId>,
    /// Whose it is.
    pub ownership: Ownership,
}

impl MetaState {
    /// What the other side is told of a volume.
    pub fn summary_of(&self, volume: &Volume) -> VolumeSummary {
        let key = volume.attributes.encryption.key();
        let known = key.and_then(|key| self.wrapping_key_of(key));
        VolumeSummary {
            name: volume.name.clone(),
            size: volume.size,
            wrapping_key: key.map(|key| key.wrapping_id),
            ownership: Ownership {
                has_tenant: !volume.id.tenant().is_operator(),
                key_has_tenant: known.is_some_and(|key| !key.tenant.is_operator()),
            },
        }
    }

    /// The first difference from the other side's volumes, with the remedy.
    pub fn difference_from(&self, mirror: &Mirror, theirs: &[VolumeSummary]) -> Option<String> {
        let pairs = self.volumes_in(mirror).zip(theirs);
        let mut all =
            pairs.filter_map(|(own, theirs)| difference(mirror, &self.summary_of(own), theirs));
        let first = all.next()?;
        Some(match all.count() {
            0 => first,
            more => format!("{first}; {more} more of its volumes differ"),
        })
    }

    /// Checks that a new standby and its key get the owners that they have at the primary. Neither
    /// can change its tenant later.
    ///
    /// # Errors
    /// `Precondition`, with the remedy.
    pub fn ensure_same_owners(
        &self,
        name: &VolumeName,
        key: Option<&WrappedKey>,
        primary: Ownership,
    ) -> Result<(), Refusal> {
        let owner = self.tenants().id_for(name.as_str());
        let tenant = TenantName::of_volume(name.as_str()).map(|it| it.to_string());
        let tenant = tenant.unwrap_or_default();
        if primary.has_tenant && owner.is_operator() {
            return Err(Refusal::precondition(format!(
                "the volume belongs to a tenant that the standby's site lacks; run there: spline \
                 tenant add {tenant} --size SIZE: name={name}"
            )));
        }

        let Some(key) = key.and_then(|key| self.wrapping_key_of(key)) else { return Ok(()) };
        if key.tenant.is_operator() && primary.key_has_tenant {
            return Err(Refusal::precondition(format!(
                "the volume's wrapping key belongs to its tenant, but at the standby's site to the \
                 operator; run there: spline tenant set {tenant} --key {}: name={name}",
                key.name
            )));
        }
        if !key.tenant.is_operator() && key.tenant != owner {
            return Err(Refusal::precondition(format!(
                "at the standby's site the volume's wrapping key belongs to another tenant; give \
                 the volume a new one with spline key rotate: name={name} key={}",
                key.name
            )));
        }
        Ok(())
    }

    fn wrapping_key_of(&self, wrapped: &WrappedKey) -> Option<&KnownKey> {
        self.wrapping_keys().iter().find(|key| key.public.id() == wrapped.wrapping_id)
    }
}

fn difference(mirror: &Mirror, own: &VolumeSummary, theirs: &VolumeSummary) -> Option<String> {
    let (name, site) = (&own.name, &mirror.site);
    if *name != theirs.name {
        return Some(format!(
            "{name} is called {} at site {site}; a mirror follows its volume and not the name, so \
             run spline volume rename at one site; if another volume has taken its place, that one \
             is not in this mirror",
            theirs.name
        ));
    }

    let (here, there) = ("at this site".to_owned(), format!("at site {site}"));
    let places = |is_here: bool| if is_here { (&here, &there) } else { (&there, &here) };
    if own.ownership.has_tenant != theirs.ownership.has_tenant {
        let (with, without) = places(own.ownership.has_tenant);
        return Some(format!(
            "{name} belongs to a tenant {with}, and to the operator {without}, so other hosts \
             reach it after a failover; to change that, end the mirror, delete the standby, give \
             both sites the same tenants, and add the mirror again"
        ));
    }
    if own.wrapping_key == theirs.wrapping_key && own.ownership != theirs.ownership {
        let (with, without) = places(own.ownership.key_has_tenant);
        return Some(format!(
            "the wrapping key of {name} belongs to a tenant {with}, and to the operator {without}, \
             although the tenant's hosts have it; {without}, add a new key, and run spline key \
             rotate"
        ));
    }

    // A smaller standby grows with the next round. In a split brain no side is the standby.
    let is_standby = mirror.role == Role::Standby;
    let (standby, primary) = if is_standby { (own, theirs) } else { (theirs, own) };
    (standby.size > primary.size && mirror.split.is_none()).then(|| {
        format!(
            "the standby of {name} is larger than the primary, and can not shrink, so a promotion \
             changes the size from {} to {}; to make them equal, run {}: spline volume resize \
             {name} {}",
            ByteSize(primary.size),
            ByteSize(standby.size),
            places(!is_standby).0,
            standby.size
        )
    })
}
