//! The objects of a tier, with their index and totals. Must never know about files.

use crate::error::{Result, ensure};
use crate::keys::RowId;
use crate::tier_values::{Object, ObjectClass, ObjectId, TierState};
use crate::transaction::Transaction;
use crate::values::{Empty, subtract};
use spline_files::Errno;
use spline_files::codec::Malformed;

pub(crate) fn change_state(
    tx: &mut Transaction,
    change: impl FnOnce(&mut TierState) -> Result<()>,
) -> Result<()> {
    let mut state = tx.get(RowId::Tier)?.ok_or(Malformed("tier"))?;
    change(&mut state)?;
    tx.update(RowId::Tier, &state)
}

pub(crate) fn find(tx: &mut Transaction, id: ObjectId) -> Result<Option<Object>> {
    Ok(tx.get::<Object>(RowId::Object(id))?.map(|object| object.checked(id)).transpose()?)
}

pub(crate) fn load(tx: &mut Transaction, id: ObjectId) -> Result<Object> {
    Ok(find(tx, id)?.ok_or(Malformed("object"))?)
}

pub(crate) fn list(
    tx: &mut Transaction,
    class: ObjectClass,
    from: ObjectId,
    limit: usize,
) -> Result<Vec<Object>> {
    let rows = tx.scan::<Empty>(RowId::ObjectByClass { class: class as u64, id: from }).take(limit);
    let ids: Vec<_> = rows.map(|row| Ok(ObjectId(row?.number))).collect::<Result<_>>()?;
    ids.into_iter().map(|id| load(tx, id)).collect()
}

pub(crate) fn add(tx: &mut Transaction, object: Object) -> Result<()> {
    ensure(find(tx, object.name.id)?.is_none(), Errno::Exists)?;
    replace(tx, object.name.id, None, Some(object))
}

pub(crate) fn change(
    tx: &mut Transaction,
    id: ObjectId,
    change: impl FnOnce(&mut Object) -> Result<()>,
) -> Result<()> {
    let old = load(tx, id)?;
    let mut new = old;
    change(&mut new)?;
    replace(tx, id, Some(old), Some(new))
}

/// Removes an object of which no file has anything.
pub(crate) fn remove(tx: &mut Transaction, id: ObjectId) -> Result<()> {
    let old = load(tx, id)?;
    ensure(old.live_bytes == 0, Errno::NotEmpty)?;
    replace(tx, id, Some(old), None)
}

fn replace(
    tx: &mut Transaction,
    id: ObjectId,
    old: Option<Object>,
    new: Option<Object>,
) -> Result<()> {
    let [old_class, new_class] = [old, new].map(|object| Some(object?.class()? as u64));
    if old_class != new_class {
        old_class
            .into_iter()
            .try_for_each(|class| tx.remove(RowId::ObjectByClass { class, id }))?;
        new_class
            .into_iter()
            .try_for_each(|class| tx.put(RowId::ObjectByClass { class, id }, &Empty))?;
    }
    match &new {
        Some(object) => tx.update(RowId::Object(id), object)?,
        None => tx.remove(RowId::Object(id))?,
    }

    change_state(tx, |TierState { totals, .. }| {
        subtract(&mut totals.objects, old.is_some().into())?;
        totals.objects += u64::from(new.is_some());
        if let Some(old) = old.filter(Object::is_uploaded) {
            subtract(&mut totals.stored_bytes, old.length)?;
            subtract(&mut totals.live_bytes, old.live_bytes)?;
        }
        if let Some(new) = new.filter(Object::is_uploaded) {
            totals.stored_bytes = totals.stored_bytes.saturating_add(new.length);
            totals.live_bytes = totals.live_bytes.saturating_add(new.live_bytes);
        }
        Ok(())
    })
}
