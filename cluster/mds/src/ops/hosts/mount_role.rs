//! The role `mount`. It confines a host to file systems, so that host can have no other role.

use crate::ops::quotas::check_prefix;
use crate::state::MetaState;
use crate::state::hosts::Roles;
use crate::state::refusal::Refusal;
use spline_trust::{HostName, Role};
use spline_types::Level;

/// Refuses the roles that a host is to get, if they would not confine it as they say.
pub(super) fn check_roles(
    state: &MetaState,
    host: &HostName,
    roles: &Roles,
) -> Result<(), Refusal> {
    let Some(Role::Mount(prefix)) = roles.iter().find(|role| matches!(role, Role::Mount(_))) else {
        return Ok(());
    };
    state.require_level(Level::FILE_SYSTEMS, "the role mount")?;
    if !prefix.as_str().is_empty() {
        check_prefix(prefix.as_str())?;
    }

    if roles.len() > 1 {
        let roles = Vec::from_iter(roles.iter().map(Role::to_string)).join(",");
        return Err(Refusal::invalid(format!(
            "a host with the role mount has one prefix, no other role, and runs no server; the \
             role gateway mounts all file systems: host={host} roles={roles}"
        )));
    }
    if state.register().plain.is_open() {
        return Err(Refusal::precondition(format!(
            "in an open cluster a host needs no certificate, so no role confines it; run spline \
             cluster close first: host={host}"
        )));
    }
    Ok(())
}
