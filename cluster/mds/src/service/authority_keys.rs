//! How the keys of the authorities pass between metadata servers.

use crate::ops::hosts::Hosts;
use crate::ops::hosts::keyring;
use spline_rpc::caller::Origin;
use spline_rpc::mds as pb;
use spline_trust::Role;

/// A caller that may not have keys only learns which there are.
pub(super) fn reply(
    hosts: &Hosts,
    who: &Origin,
    asked: &pb::FetchKeysRequest,
) -> pb::FetchKeysReply {
    let (may, keys) = (hosts.may_have_keys(who, Role::Mds), hosts.keyring.keys());
    let given =
        keys.iter().filter(|(name, _)| may && asked.authorities.contains(&name.to_string()));
    let given = given.inspect(
        |(authority, _)| tracing::info!(%authority, to = %who, "the authority's key is passed on"),
    );
    pb::FetchKeysReply {
        keys: given.map(|(name, authority)| (name.to_string(), authority.encode())).collect(),
        held: keys.keys().map(ToString::to_string).collect(),
    }
}

/// The key file for a backup. Empty if the caller may not have it.
pub(super) fn for_backup(hosts: &Hosts, who: &Origin) -> Vec<u8> {
    let (may, keys) = (hosts.may_have_keys(who, Role::Admin), hosts.keyring.keys());
    if may && !keys.is_empty() { keyring::encode(&keys) } else { Vec::new() }
}
