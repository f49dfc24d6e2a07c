//! Tenants: their numbers and names, their part of a volume's id, and the chunk requests that their
//! hosts may make (`tenant_is_confined`).

use crate::{ChunkCommand, ChunkOp, VolumeId};
use std::fmt;
use std::ops::RangeInclusive;
use std::str::FromStr;

/// Longest name, bytes. It lies in each role of a host, which is copied freely.
const NAME_BYTES_MAX: usize = 32;
/// The bits of a volume's id above this one are its tenant's number.
const TENANT_SHIFT: u32 = 48;
/// Set in the id of a tenant's file system. File servers are shared and trust what they read, so
/// the tenant's hosts must not write these chunks.
const FILE_SYSTEM_BIT: u64 = 1 << (TENANT_SHIFT - 1);

/// The number of a tenant. Never reused. The default is the operator.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default)]
pub struct TenantId(u16);

impl TenantId {
    /// Owns all volumes outside of tenants.
    pub const OPERATOR: Self = Self(0);
    /// Owns the images that every tenant may clone.
    pub const PUBLIC: Self = Self(1);
    /// No tenant gets this number.
    pub const RESERVED: Self = Self(u16::MAX);

    /// Wraps a raw number.
    pub const fn new(raw: u16) -> Self {
        Self(raw)
    }

    /// The raw number, for encoders and displays.
    pub const fn get(self) -> u16 {
        self.0
    }

    /// Whether it stands for no tenant.
    pub const fn is_operator(self) -> bool {
        self.0 == Self::OPERATOR.0
    }

    /// All ids that its volumes can have.
    pub const fn volume_ids(self) -> RangeInclusive<VolumeId> {
        let first = (self.0 as u64) << TENANT_SHIFT;
        VolumeId::new(first)..=VolumeId::new(first | ((1 << TENANT_SHIFT) - 1))
    }

    /// What a host of this tenant may do with the data of a volume.
    pub const fn access_to(self, volume: VolumeId) -> Access {
        match volume.tenant() {
            _ if volume.is_tenant_file_system() => Access::None,
            owner if owner.0 == self.0 => Access::Own,
            Self::PUBLIC => Access::PublicSnapshots,
            _ => Access::None,
        }
    }

    /// On which terms a host of this tenant may make a chunk request.
    pub const fn access_for(self, command: &ChunkCommand) -> Access {
        use ChunkOp::*;
        match (self.access_to(command.chunk.volume), command.op) {
            (Access::None, _) | (_, Peek) => Access::None,
            (Access::Own, _) => Access::Own,
            (_, Read | Status | Changes | Diff) if command.view.snapshot => Access::PublicSnapshots,
            (_, Read | Status | Changes | Diff) => Access::None,
            (_, Write | WriteZeroes | Discard | CopyUp | Bitmap) => Access::None,
        }
    }
}

impl fmt::Display for TenantId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// What a tenant's host may do with a volume.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Access {
    /// What a gateway may.
    Own,
    /// Read the snapshots that are finished.
    PublicSnapshots,
    /// Nothing.
    None,
}

impl VolumeId {
    /// The id of a tenant's volume, from the cluster's counter.
    pub const fn of_tenant(tenant: TenantId, number: u64, is_file_system: bool) -> Self {
        let kind = if is_file_system && !tenant.is_operator() { FILE_SYSTEM_BIT } else { 0 };
        Self::new((tenant.0 as u64) << TENANT_SHIFT | kind | number)
    }

    /// Its tenant, which never changes.
    pub const fn tenant(self) -> TenantId {
        TenantId((self.get() >> TENANT_SHIFT) as u16)
    }

    /// Its number from the cluster's counter. That is unique too, and people know it as the id.
    pub const fn number(self) -> u64 {
        if self.tenant().is_operator() { self.get() } else { self.get() & (FILE_SYSTEM_BIT - 1) }
    }

    /// Whether no tenant's host can write its chunks.
    pub const fn may_be_file_system(self) -> bool {
        self.tenant().is_operator() || self.is_tenant_file_system()
    }

    /// Whether it was made for a file system of a tenant.
    pub const fn is_tenant_file_system(self) -> bool {
        !self.tenant().is_operator() && self.get() & FILE_SYSTEM_BIT != 0
    }
}

/// The name of a tenant. It owns the volumes `NAME/…`, and its signers add the hosts `NAME-…`.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct TenantName([u8; NAME_BYTES_MAX]);

impl TenantName {
    /// The name of [`TenantId::PUBLIC`].
    pub const PUBLIC: &str = "public";

    /// The tenant whose prefix this name of a volume would have.
    pub fn of_volume(name: &str) -> Option<Self> {
        name.split_once('/')?.0.parse().ok()
    }

    /// The name as text.
    pub fn as_str(&self) -> &str {
        str::from_utf8(&self.0).expect("it was made from ASCII").trim_end_matches('\0')
    }

    /// The beginning of the names of its volumes.
    pub fn volume_prefix(&self) -> String {
        format!("{self}/")
    }

    /// The beginning of the names of the hosts that its signers add.
    pub fn host_prefix(&self) -> String {
        format!("{self}-")
    }
}

impl FromStr for TenantName {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let is_allowed = |byte| matches!(byte, b'a'..=b'z' | b'0'..=b'9' | b'-');
        if !(1..=NAME_BYTES_MAX).contains(&text.len())
            || !text.bytes().all(is_allowed)
            || text.trim_matches('-') != text
        {
            return Err(format!(
                "not a name for a tenant, use 1 to {NAME_BYTES_MAX} lower-case letters, digits and \
                 inner '-': value={:?}",
                format!("{text:.64}")
            ));
        }
        Ok(Self(std::array::from_fn(|at| text.as_bytes().get(at).copied().unwrap_or(0))))
    }
}

impl fmt::Display for TenantName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(self.as_str())
    }
}

impl fmt::Debug for TenantName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.as_str().fmt(f)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn golden_ids() {
        let acme = TenantId::new(2);
        let ids = [(TenantId::OPERATOR, true), (acme, false), (acme, true)]
            .map(|(tenant, is_file_system)| VolumeId::of_tenant(tenant, 7, is_file_system));
        assert_eq!(ids.map(VolumeId::get), [7, 0x0002_0000_0000_0007, 0x0002_8000_0000_0007]);
        assert_eq!(ids.map(VolumeId::number), [7; 3]);
        assert_eq!(ids.map(|id| acme.volume_ids().contains(&id)), [false, true, true]);
        assert_eq!(ids.map(|id| acme.access_to(id)), [Access::None, Access::Own, Access::None]);
    }

    #[test]
    fn a_name_fits_into_the_names_of_volumes_and_hosts() {
        let name = TenantName::of_volume("team-a/web/1").expect("a name");
        assert_eq!([name.volume_prefix(), name.host_prefix()], ["team-a/", "team-a-"]);
        for wrong in ["", "Acme", "a.b", "a/b", "-a", "a-", "a\0", &"a".repeat(33)] {
            wrong.parse::<TenantName>().expect_err(wrong);
        }
    }
}
