//! Which parts of an image have data.
//!
//! Without a valid `fast-diff`, librbd asks the OSDs about every object of a range. QEMU asks for
//! the whole rest of a disk, and takes only the first extent of each answer. So such an image is
//! searched in steps, only until its first extent has ended.

use super::Image;
use crate::ffi::{FEATURE_FAST_DIFF, FLAG_FAST_DIFF_INVALID, Handle};
use crate::{RbdError, checked};
use libc::{c_int, c_void, size_t};
use spline_types::{ByteRange, Extent};
use std::ptr;

/// The first step of a search without `fast-diff`: two objects of the usual size. Each further step
/// is twice as long.
const FIRST_STEP_BYTES: u64 = 8 << 20;

impl Image {
    /// The allocation of a range, from its start, in steps of whole objects. At most `most`
    /// extents, which may cover less than the range.
    ///
    /// # Errors
    /// If the range is outside of the image, or can not be looked at.
    pub fn extents(&self, range: ByteRange, most: usize) -> Result<Vec<Extent>, RbdError> {
        let functions = self.functions;
        let is_fast = self.number("rbd_get_features", functions.rbd_get_features)?
            & FEATURE_FAST_DIFF
            != 0
            && self.number("rbd_get_flags", functions.rbd_get_flags)? & FLAG_FAST_DIFF_INVALID == 0;
        // librbd searches the whole parent of a clone, however short the range is.
        if !is_fast && self.number("rbd_get_overlap", functions.rbd_get_overlap)? > 0 {
            return Ok(vec![Extent { length: range.length(), hole: false, zero: false }]);
        }

        let step = if is_fast { range.length() } else { FIRST_STEP_BYTES };
        search(range, most, step, |collector, end| self.find_data(collector, end))
    }

    /// Adds the data from where the search stands up to `end`.
    fn find_data(&self, collector: &mut ExtentCollector, end: u64) -> Result<(), RbdError> {
        let (from, argument) = (collector.at, ptr::from_mut(collector).cast());
        // SAFETY: `collector` outlives the call, which calls `on_extent` on this thread only.
        let got = unsafe {
            (self.functions.rbd_diff_iterate2)(
                self.image,
                ptr::null(),
                from,
                end - from,
                1,
                1,
                on_extent,
                argument,
            )
        };
        if collector.is_full() {
            Ok(())
        } else {
            checked("rbd_diff_iterate2", got.into()).map(drop)
        }
    }

    /// Calls a function of the library that tells one property of an image.
    fn number(
        &self,
        call: &'static str,
        get: unsafe extern "C" fn(Handle, *mut u64) -> c_int,
    ) -> Result<u64, RbdError> {
        let mut number = 0;
        // SAFETY: writes the number.
        checked(call, unsafe { get(self.image, &raw mut number) }.into()).map(|_| number)
    }
}

/// Has `find_data` search a range in growing steps, until the end of its first extent is known.
fn search(
    range: ByteRange,
    most: usize,
    mut step: u64,
    mut find_data: impl FnMut(&mut ExtentCollector, u64) -> Result<(), RbdError>,
) -> Result<Vec<Extent>, RbdError> {
    let mut collector = ExtentCollector { at: range.offset(), most, list: Vec::new() };
    while collector.at < range.end() && collector.list.len() < most.min(2) {
        let end = collector.at.saturating_add(step).min(range.end());
        find_data(&mut collector, end)?;
        collector.hole_until(end);
        step = step.saturating_mul(2);
    }
    Ok(collector.list)
}

/// The extents of a range that have been found.
struct ExtentCollector {
    /// Where the next one begins.
    at: u64,
    most: usize,
    list: Vec<Extent>,
}

impl ExtentCollector {
    fn is_full(&self) -> bool {
        self.list.len() >= self.most
    }

    /// The library reports no holes.
    fn hole_until(&mut self, end: u64) {
        self.push(end, true);
    }

    fn push(&mut self, end: u64, hole: bool) {
        if end > self.at && !self.is_full() {
            Extent::push_merged(&mut self.list, Extent { length: end - self.at, hole, zero: hole });
            self.at = end;
        }
    }
}

unsafe extern "C" fn on_extent(
    offset: u64,
    length: size_t,
    exists: c_int,
    argument: *mut c_void,
) -> c_int {
    // SAFETY: `find_data` waits for the library meanwhile.
    let collector = unsafe { &mut *argument.cast::<ExtentCollector>() };
    collector.hole_until(offset);
    collector.push(offset + length as u64, exists == 0);
    // An error ends the search.
    if collector.is_full() { -libc::ECANCELED } else { 0 }
}

#[cfg(test)]
mod tests {
    use super::*;

    const OBJECT: u64 = 4 << 20;
    const OBJECTS: u64 = 256;

    #[test]
    fn a_client_that_takes_one_extent_at_a_time_has_each_object_looked_at_a_few_times() {
        for run in [1, 3, 64, OBJECTS] {
            let is_hole = |object: u64| (object / run) % 2 == 1;
            let (mut at, mut looked_at) = (0, 0);
            while at < OBJECTS * OBJECT {
                let find_data = |collector: &mut ExtentCollector, end: u64| {
                    looked_at += (end - collector.at) / OBJECT;
                    for object in
                        (collector.at / OBJECT..end / OBJECT).filter(|object| !is_hole(*object))
                    {
                        collector.hole_until(object * OBJECT);
                        collector.push((object + 1) * OBJECT, false);
                    }
                    Ok(())
                };
                let rest = ByteRange::new(at, OBJECTS * OBJECT - at).expect("a range");
                let first = search(rest, 1024, FIRST_STEP_BYTES, find_data).expect("searches")[0];

                assert_eq!(
                    (first.length, first.hole),
                    (rest.length().min(run * OBJECT), is_hole(at / OBJECT))
                );
                at += first.length;
            }
            assert!(looked_at <= 3 * OBJECTS, "run={run} looked_at={looked_at}");
        }
    }
}
