//! Checks that the rows of a tier agree with one another, and with the extents of files.

use super::verdict::{Finding, Verdict, get, require};
use crate::cold_extents::block_bytes;
use crate::keys::RowId;
use crate::regions::REGION_BYTES;
use crate::rows::Rows;
use crate::tier_values::{Cold, ColdExtent, FilePosition, Object, ObjectId, TierState, TierTotals};
use crate::values::{Empty, Extent};
use spline_files::codec::Codec;
use spline_files::{Ino, Span};

pub(super) struct TierRows<'a> {
    rows: &'a dyn Rows,
    state: Option<TierState>,
    totals: TierTotals,
}

impl<'a> TierRows<'a> {
    /// A damaged state is reported with its row.
    pub(super) fn new(rows: &'a dyn Rows) -> Self {
        Self { rows, state: get(rows, RowId::Tier).ok().flatten(), totals: TierTotals::default() }
    }

    /// `is_live`: it lies within its file.
    pub(super) fn cold_extent(&mut self, extent: ColdExtent, is_live: bool) -> Verdict {
        let ColdExtent { ino, end, object, is_cached, .. } = extent;
        self.totals.cold_bytes += if is_cached { 0 } else { block_bytes(extent) };

        let indexed = get(self.rows, RowId::ColdByObject { object, end: extent.in_object().end })?;
        require(indexed == Some(FilePosition { ino, offset: end }), "is not indexed")?;
        let object: Object = get(self.rows, RowId::Object(object))?.ok_or("has no object")?;
        let is_stored = object.is_uploaded() && extent.in_object().end <= object.length;
        require(is_stored || (is_cached && !object.is_uploaded()), "is in no upload")?;

        let mut at = extent.start;
        while is_cached && is_live && at < end {
            let first = RowId::Extent { ino, end: at + 1 };
            let row = first.scan(self.rows).next().ok_or("is cached, but has no blocks")?;
            let row = row.map_err(Finding::Failure)?;
            let hot = Extent::from_row(first.number(&row.key)?, Span::from_bytes(row.value)?)?;
            require(hot.start <= at, "is cached, but has no blocks")?;
            at = hot.end;
        }
        Ok(())
    }

    /// For a hot extent that lies within its file.
    pub(super) fn require_queued(&self, ino: Ino, extent: Extent) -> Verdict {
        let Some(state) = &self.state else { return Ok(()) };
        for index in extent.start / REGION_BYTES..extent.end.div_ceil(REGION_BYTES) {
            let position = FilePosition { ino, offset: index * REGION_BYTES };
            if state.unqueued.is_none_or(|unqueued| position < unqueued) {
                get::<u64>(self.rows, RowId::Region { ino, index })?.ok_or("is not queued")?;
            }
        }
        Ok(())
    }

    pub(super) fn object(&mut self, id: ObjectId, object: Object) -> Verdict {
        self.totals.objects += 1;
        if object.is_uploaded() {
            self.totals.stored_bytes = self.totals.stored_bytes.saturating_add(object.length);
            self.totals.live_bytes = self.totals.live_bytes.saturating_add(object.live_bytes);
        }
        if let Some(class) = object.class() {
            let index = RowId::ObjectByClass { class: class as u64, id };
            get::<Empty>(self.rows, index)?.ok_or("is not indexed")?;
        }

        let (first, mut live_bytes) = (RowId::ColdByObject { object: id, end: 0 }, 0);
        let mut last_end = 0;
        for row in first.scan(self.rows) {
            let row = row.map_err(Finding::Failure)?;
            let FilePosition { ino, offset: end } = FilePosition::from_bytes(row.value)?;
            let cold: Cold =
                get(self.rows, RowId::Cold { ino, end })?.ok_or("has a lost extent")?;
            let extent = ColdExtent::from_row(ino, end, cold)?;

            let is_own = extent.object == id && extent.in_object().end == first.number(&row.key)?;
            require(is_own && extent.offset >= last_end, "has a wrong extent")?;
            (last_end, live_bytes) = (extent.in_object().end, live_bytes + extent.length());
        }
        require(live_bytes == object.live_bytes, "miscounts its live bytes")?;
        require(live_bytes == 0 || object.death.is_none(), "counts as dead, but is in use")
    }

    pub(super) fn finish(&self) -> Verdict {
        let (recorded, found) =
            (self.state.as_ref().map(|it| it.totals).unwrap_or_default(), self.totals);
        require(recorded == found, &format!("records {recorded:?}, but there are {found:?}"))
    }
}
