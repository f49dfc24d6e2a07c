//! What backups and restores need of the rows of a tier: its objects, and a change of its place.

use crate::error::Result;
use crate::objects;
use crate::tier::Tier;
use crate::tier_values::{History, Object, ObjectClass, ObjectId, ObjectName, TierSettings};
use spline_files::{NeededObject, NeededObjects};

/// One answer ends after so many objects and extents.
const ROWS_MAX: usize = 2048;
/// Extents that are read at once. Mostly the first one is not cached.
const EXTENTS_AT_ONCE: usize = 8;

impl Tier<'_, '_> {
    /// The objects from the id `from` on that files have data in. With the `era` of an earlier
    /// snapshot: those that it may need, as far as these rows tell.
    pub fn needed_objects(&mut self, from: u64, era: Option<u64>) -> Result<NeededObjects> {
        let (Some(state), Some(usage)) = (self.state()?, self.usage()?) else {
            return Ok(NeededObjects::default());
        };
        let mut found = NeededObjects {
            folder: state.settings.place.folder,
            needed_bytes: usage.needed_bytes,
            objects: Vec::new(),
            next: Some(from),
        };

        let mut rows = 0;
        while let Some(from) = found.next.filter(|_| rows < ROWS_MAX) {
            let Some(object) = self.first_object(ObjectId(from), era.is_some())? else {
                found.next = None;
                break;
            };
            found.next = object.name.id.0.checked_add(1);
            rows += 1;

            let is_dispensable = match era {
                // The volume has the data of an object that is not uploaded.
                _ if object.length == 0 => continue,
                None => self.is_cached(object.name.id, &mut rows)?,
                Some(era) if is_outside(&object, era, state.history) => continue,
                // A rollback or a restore brings back the rows of objects that were deleted.
                Some(_) => {
                    object.live_bytes == 0
                        && (state.history.generation > 0
                            || object.name.owner != state.history.owner)
                }
            };
            let (ObjectName { version, owner, era, id }, length) = (object.name, object.length);
            let needed = NeededObject { id: id.0, owner, era, version, length, is_dispensable };
            found.objects.push(needed);
        }
        Ok(found)
    }

    /// Gives the tier another place, which has the same objects.
    pub fn move_to(&mut self, settings: TierSettings) -> Result<()> {
        objects::change_state(self.0, |state| {
            state.settings = settings;
            Ok(())
        })
    }

    fn first_object(&mut self, from: ObjectId, with_unused: bool) -> Result<Option<Object>> {
        let mut first = Vec::from_iter(self.first_in_use(from)?);
        if with_unused {
            first.extend(self.objects(ObjectClass::Unused, from, 1)?);
            first.extend(self.objects(ObjectClass::Dead, from, 1)?);
        }
        Ok(first.into_iter().min_by_key(|object| object.name.id))
    }

    /// Whether the volume has all that files have in an object. Counts what it reads in `rows`.
    fn is_cached(&mut self, id: ObjectId, rows: &mut usize) -> Result<bool> {
        let mut offset = 0;
        loop {
            let extents = self.extents_in(id, offset, EXTENTS_AT_ONCE)?;
            *rows += extents.len();
            match extents.last() {
                None => return Ok(true),
                Some(_) if extents.iter().any(|extent| !extent.is_cached) => return Ok(false),
                Some(last) => offset = last.in_object().end,
            }
        }
    }
}

/// Whether an object was begun after the snapshot of an era, or was dead before it.
fn is_outside(object: &Object, era: u64, history: History) -> bool {
    (object.name.owner == history.owner && object.name.era > era)
        || object.death.is_some_and(|death| death.era <= era)
}
