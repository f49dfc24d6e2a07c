//! What the simulation knows of a volume: what it began with, and all that was done to it.

use crate::history::{self, Kind, Moment, Operation};
use crate::sectors::{self, SECTORS, Value, ZEROS};
use crate::{kernel, trace};
use spline_types::VolumeName;
use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::atomic::{AtomicU64, Ordering};

pub(crate) const REPAIR_NEVER_LOSES: &str = "repair_never_loses";
pub(crate) const ONE_BAD_BLOCK_IS_ONE: &str = "one_bad_block_is_one";
pub(crate) const HEALTHY_IS_READABLE: &str = "healthy_is_readable";

/// The present moment.
pub(crate) fn now() -> Moment {
    static EVENTS: AtomicU64 = AtomicU64::new(0);
    Moment(kernel::now(), EVENTS.fetch_add(1, Ordering::Relaxed))
}

pub(crate) struct Volume {
    pub(crate) name: VolumeName,
    initial: Vec<Value>,
    /// It has begun as a clone or a restored backup.
    pub(crate) is_layered: bool,
    /// The sector around which the last burst lay. All its guests read there, so that they meet.
    pub(crate) near: Cell<usize>,
    operations: RefCell<Vec<Operation>>,
    /// The sectors that a salvage has reported. They are not checked.
    lost: RefCell<BTreeSet<usize>>,
    /// The first sectors of the blocks of which all copies were destroyed, and when each was
    /// overwritten.
    destroyed: RefCell<BTreeMap<usize, Option<Moment>>>,
    /// A read of such a block has failed.
    pub(crate) has_failed_read: Cell<bool>,
    /// The newest session that has fenced all older ones, and since when.
    pub(crate) sole_session: Cell<Option<(u64, Moment)>>,
}

impl Volume {
    /// Without `initial`, it begins with zeros.
    pub(crate) fn new(name: VolumeName, initial: Option<Vec<Value>>) -> Self {
        let is_layered = initial.is_some();
        let initial = initial.unwrap_or_else(|| vec![ZEROS; SECTORS]);
        Self {
            name,
            initial,
            is_layered,
            near: Cell::default(),
            operations: RefCell::default(),
            lost: RefCell::default(),
            destroyed: RefCell::default(),
            has_failed_read: Cell::default(),
            sole_session: Cell::default(),
        }
    }

    /// Excuses failures in the blocks with these first sectors. No request may be under way.
    pub(crate) fn destroy(&self, blocks: &BTreeSet<usize>) {
        self.destroyed.borrow_mut().extend(blocks.iter().map(|block| (*block, None)));
    }

    /// Whether a request that began at `start` may have met a destroyed block.
    pub(crate) fn was_destroyed(&self, sectors: &Range<usize>, start: Moment) -> bool {
        let destroyed = self.destroyed.borrow();
        let mut met = destroyed.range(sectors::block_of(sectors.start).start..sectors.end);
        met.any(|(_, overwritten)| overwritten.is_none_or(|moment| start < moment))
    }

    /// Ranges that cover all regions. Each destroyed block has its own.
    pub(crate) fn ranges(&self) -> Vec<Range<usize>> {
        let destroyed = self.destroyed.borrow();
        let all = destroyed.keys().copied().map(sectors::block_of).chain(sectors::regions());
        let edges = BTreeSet::from_iter(all.flat_map(|range| [range.start, range.end]));
        Vec::from_iter(edges).array_windows().map(|[start, end]| *start..*end).collect()
    }

    pub(crate) fn lose(&self, bytes: Range<u64>) {
        let is_lost = |at: &usize| bytes.contains(&sectors::range_of(&(*at..at + 1)).offset());
        self.lost.borrow_mut().extend((0..SECTORS).filter(is_lost));
    }

    /// Whether a salvage has reported any of these sectors.
    pub(crate) fn has_lost(&self, sectors: &Range<usize>) -> bool {
        self.lost.borrow().range(sectors.clone()).next().is_some()
    }

    pub(crate) fn record(&self, operation: Operation) {
        if let (Kind::Write, Some(epoch)) = (operation.kind, operation.epoch)
            && let Some((newer, since)) = self.sole_session.get()
            && epoch < newer
            && since < operation.time.start
        {
            let name = &self.name;
            trace::violation(
                "one_writer",
                format!("session {epoch} wrote to {name} after {newer} had begun"),
            );
        }

        let written = operation.sectors();
        for (block, overwritten) in self.destroyed.borrow_mut().range_mut(written.clone()) {
            if operation.kind == Kind::Write && sectors::block_of(*block).end <= written.end {
                overwritten.get_or_insert(operation.time.end);
            }
        }
        self.operations.borrow_mut().push(operation);
    }

    /// When the last write began whose data is in `content`.
    pub(crate) fn newest_write_in(&self, content: &[Value]) -> Option<Moment> {
        let operations = self.operations.borrow();
        let mut first_writes = BTreeMap::new();
        // A write that was sent again has the same value, and the first may have taken effect.
        for write in operations.iter().filter(|it| it.kind != Kind::Read && it.epoch.is_some()) {
            first_writes.entry(write.values[0]).or_insert(write.time.start);
        }
        content
            .iter()
            .filter(|value| **value != ZEROS)
            .filter_map(|it| first_writes.get(it))
            .max()
            .copied()
    }

    pub(crate) fn check(&self) {
        // A cut does not wait for writes that are under way, and its snapshot may get them later.
        let recorded = self.operations.borrow();
        let mut operations = recorded.clone();
        for cut in operations.iter_mut().filter(|it| it.kind == Kind::Read && it.epoch.is_none()) {
            let writes = recorded.iter().filter(|it| it.kind != Kind::Read);
            let begun = writes.filter(|write| write.time.start < cut.time.end);
            cut.time.end = begun.map(|write| write.time.end).fold(cut.time.end, Moment::max);
        }

        let lost = self.lost.borrow();
        for operation in &mut operations {
            let sectors = (operation.first..).zip(&mut operation.values);
            sectors.filter(|(at, _)| lost.contains(at)).for_each(|(at, it)| *it = self.initial[at]);
        }

        if let Err(why) = history::check(&self.initial, &operations) {
            trace::violation("history", format!("volume {}, {why}", self.name));
        }
        if let Err(why) = history::atomicity::check(&recorded, sectors::is_atomic) {
            trace::violation("write_is_atomic", format!("volume {}, {why}", self.name));
        }
    }
}
