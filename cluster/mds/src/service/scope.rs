//! Checks what a call names against the scope of its token or host (`tenant_is_confined`).
//!
//! A foreign name or id is refused by itself, so a refusal does not tell whether its volume exists.

use super::{name, optional, parsed};
use crate::ops::leadership::Leadership;
use crate::ops::volume::{Author, check_name};
use crate::storage::meta_log::Revision;
use spline_metadata::record::Gateway;
use spline_metadata::refusal::Refusal;
use spline_rpc::token;
use spline_types::{Access, Level, MoveRecord, Origin, TenantId, VolumeId, VolumeName};

/// Whether the caller may hold a session of the volume.
pub(super) fn owns(volume: VolumeId) -> bool {
    token::tenant().is_none_or(|tenant| tenant.access_to(volume) == Access::Own)
}

/// Reads the id of such a volume.
pub(super) fn own_id(raw: u64) -> Result<VolumeId, Refusal> {
    Some(VolumeId::new(raw)).filter(|id| owns(*id)).ok_or_else(foreign)
}

/// Reads an id that is only compared with others. A foreign one becomes one that no volume has.
pub(super) fn own_id_or_unused(raw: u64) -> VolumeId {
    own_id(raw).unwrap_or(*TenantId::RESERVED.volume_ids().start())
}

/// Refuses a volume whose snapshots the caller's host may not read.
pub(super) fn ensure_readable(volume: VolumeId) -> Result<(), Refusal> {
    let may = token::tenant().is_none_or(|tenant| tenant.access_to(volume) != Access::None);
    may.then_some(()).ok_or_else(foreign)
}

fn foreign() -> Refusal {
    Refusal::denied(
        "the host of a tenant may use only that tenant's block volumes, and public snapshots",
    )
}

/// Whether the name is that of a public image, and the caller a tenant.
fn is_public(leadership: &Leadership, name: &str) -> bool {
    token::tenant().is_some()
        && leadership.context.meta_log.peek(|it| it.tenants().id_for(name)) == TenantId::PUBLIC
}

/// As [`name`], but a tenant may also name a public volume or snapshot.
pub(super) fn visible_name(leadership: &Leadership, text: &str) -> Result<VolumeName, Refusal> {
    if is_public(leadership, text) { parsed(text) } else { name(text) }
}

/// As [`name`], but a tenant may also name a public snapshot.
pub(super) fn source_name(leadership: &Leadership, text: &str) -> Result<VolumeName, Refusal> {
    if text.contains('@') || token::covers(text) || !is_public(leadership, text) {
        return visible_name(leadership, text);
    }
    Err(Refusal::denied(format!(
        "name a snapshot of the public image, see spline tenant ls: name={text:.255}"
    )))
}

/// Who changes a volume.
pub(super) fn author() -> Author {
    if token::tenant().is_some() { Author::Tenant } else { Author::Operator }
}

/// The gateway that a caller says it is. That of a tenant can not pass for anybody else's.
pub(super) fn gateway(id: String, place: Option<String>, level: Level) -> Gateway {
    let place = match token::tenant() {
        Some(tenant) => place.map(|place| format!("{tenant}:{place}")),
        None => place,
    };
    Gateway { id, place, level }
}

/// Takes the newest revision that a gateway has seen. The word of a tenant's host stops only its
/// own call, and not this server.
pub(super) fn note_revision(leadership: &Leadership, seen: Revision) -> Result<(), Refusal> {
    let context = &leadership.context;
    if token::tenant().is_some() && seen > context.meta_log.revision() {
        return Err(Refusal::unavailable(
            "this host has seen newer metadata than the leader has; ask the cluster's operator",
        ));
    }
    context.seen(seen)
}

/// Reads the source of a move. That of a tenant is its own volume, a file or an image of Ceph.
pub(super) fn move_source(text: &str) -> Result<Option<VolumeName>, Refusal> {
    match optional::<VolumeName>(text)? {
        Some(source) if token::tenant().is_some() && check_name(&source).is_ok() => {
            name(text).map(Some)
        }
        other => Ok(other),
    }
}

/// Reads the destination of a move. That of a tenant is neither a file nor an image of Ceph.
pub(super) fn move_destination(text: &str) -> Result<VolumeName, Refusal> {
    let destination = parsed(text)?;
    match check_name(&destination) {
        Ok(()) => name(text),
        Err(_) if token::tenant().is_some() => Err(move_out_of_tenant()),
        Err(_) => Ok(destination),
    }
}

/// Refuses a tenant's host a record that newly names a foreign end of a move. A destination blocks
/// its source, and the gateways of the operator follow a redirect.
pub(super) fn ensure_own_move(previous: &MoveRecord, record: &MoveRecord) -> Result<(), Refusal> {
    let is_known = |new: &&Origin| {
        let old = previous.origin.as_ref();
        old.is_some_and(|old| old.from == new.from && old.is_complete <= new.is_complete)
    };
    let source = record.origin.as_deref().filter(|it| !is_known(it)).map(|it| &it.from);
    let redirect = record.redirect.as_ref().filter(|_| record.redirect != previous.redirect);

    // A file or an image of Ceph is no name of the cluster.
    let source = source.filter(|name| check_name(name).is_ok());
    let mut names = source.into_iter().chain(redirect.map(|it| &it.to));
    if token::tenant().is_none() || names.all(|it| token::covers(it.as_str())) {
        return Ok(());
    }
    Err(move_out_of_tenant())
}

fn move_out_of_tenant() -> Refusal {
    Refusal::denied(
        "the host of a tenant may move volumes only into that tenant; use spline volume save to \
         copy one out",
    )
}
