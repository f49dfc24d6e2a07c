//! A tenant, as the certificates of its hosts and the policy name it. Pure.

use crate::TrustError;
use crate::encoding::serde_as_text;
use serde::{Deserialize, Serialize};
use spline_types::{TenantId, TenantName};
use std::fmt;
use std::str::FromStr;

/// A tenant's number and name. A restore of the metadata may give either to another tenant, so both
/// must agree with the policy. Its text is `NUMBER.NAME`.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct Tenant {
    /// The upper bits of its volumes' ids.
    pub id: TenantId,
    /// The beginning of their names.
    pub name: TenantName,
}

impl fmt::Display for Tenant {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}", self.id, self.name)
    }
}

impl FromStr for Tenant {
    type Err = TrustError;

    fn from_str(text: &str) -> Result<Self, TrustError> {
        let parse = || {
            let (number, name) = text.split_once('.')?;
            let id = TenantId::new(number.parse().ok()?);
            let is_assignable = !id.is_operator() && id != TenantId::RESERVED;
            is_assignable.then_some(Self { id, name: name.parse().ok()? })
        };
        parse().ok_or_else(|| {
            TrustError::Invalid("name a host's tenant with --tenant, not as a role".into())
        })
    }
}
serde_as_text!(Tenant);

/// What the policy says of a tenant.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct TenantTerms {
    /// The tenant.
    pub tenant: Tenant,
    /// Most of its volume ids that a copyset takes.
    pub ids_max: u32,
    /// Most bytes that it stores. With this, restored metadata does not bring a lower limit back.
    pub stored_bytes_max: Option<u64>,
}

impl TenantTerms {
    /// The limit of ids for a tenant whose terms are not known.
    pub const IDS_MAX_DEFAULT: u32 = 2000;
}
