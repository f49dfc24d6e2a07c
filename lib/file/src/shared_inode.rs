//! What all users of a file in this process must know of each other.
//!
//! Each thread of a guest's disk opens the file once.

use rustix::fs::Stat;
use spline_types::lock::Mutex;
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, Condvar, PoisonError, Weak};
use std::time::{Duration, Instant};

/// Longest wait of a write for the writes that take the other way. They have ended by then, unless
/// the disk hangs, or the system had no other thread: then the waiting thread is the one that has
/// to notice their end.
const WAIT_LIMIT: Duration = Duration::from_secs(5);

/// Device, inode, number of a block device.
type Id = (u64, u64, u64);

/// The files that are open.
static OPEN: Mutex<Vec<(Id, Weak<Inode>)>> = Mutex::new(Vec::new());

/// The state of one file.
#[derive(Debug, Default)]
pub(crate) struct Inode {
    /// A sync has failed. If the disk loses its cache, the kernel may report that to one of the
    /// threads only.
    pub(crate) is_damaged: AtomicBool,
    part_writes: Mutex<PartWrites>,
    changed: Condvar,
}

/// Writes of parts of pages.
#[derive(Debug, Default)]
struct PartWrites {
    /// The number of running writes: past the page cache if positive, through it if negative.
    running: i32,
    /// Threads that wait to begin one. No other write begins before them, so that none waits
    /// forever.
    waiting: u32,
}

/// Returns the state of a file. It is dropped when the last user closes the file.
pub(crate) fn of(stat: &Stat) -> Arc<Inode> {
    let id = (stat.st_dev, stat.st_ino, stat.st_rdev);
    let mut open = OPEN.lock();
    open.retain(|(_, inode)| inode.strong_count() > 0);
    if let Some(inode) =
        open.iter().find(|(known, _)| *known == id).and_then(|(_, inode)| inode.upgrade())
    {
        return inode;
    }
    let inode = Arc::default();
    open.push((id, Arc::downgrade(&inode)));
    inode
}

/// A running write of a part of a page.
///
/// To write a part of a page through the page cache, the kernel first reads the whole page, and
/// later writes all of it back. That would undo a direct write to another part of the page that
/// runs at the same time. So all such writes take the same way at any time.
#[derive(Debug, Default)]
pub struct PartWrite {
    /// `None` for a write of whole pages, which disturbs no other.
    inode: Option<Arc<Inode>>,
    step: i32,
}

impl PartWrite {
    /// Begins a write. Returns `None` if it has to wait.
    pub(crate) fn begin(inode: &Arc<Inode>, is_direct: bool) -> Option<Self> {
        let mut now = inode.part_writes.lock();
        if now.waiting > 0 {
            return None;
        }
        Self::add(inode, &mut now, is_direct)
    }

    /// Begins a write as soon as no write that takes the other way runs, or after [`WAIT_LIMIT`].
    pub(crate) fn wait(inode: &Arc<Inode>, is_direct: bool) -> Self {
        let give_up_at = Instant::now() + WAIT_LIMIT;
        let mut now = inode.part_writes.lock();
        now.waiting += 1;
        let begun = loop {
            let left = give_up_at.saturating_duration_since(Instant::now());
            match Self::add(inode, &mut now, is_direct) {
                Some(begun) => break begun,
                None if left.is_zero() => break Self::default(),
                None => {
                    now = inode
                        .changed
                        .wait_timeout(now, left)
                        .unwrap_or_else(PoisonError::into_inner)
                        .0;
                }
            }
        };
        now.waiting -= 1;
        begun
    }

    fn add(inode: &Arc<Inode>, now: &mut PartWrites, is_direct: bool) -> Option<Self> {
        let step = if is_direct { 1 } else { -1 };
        (now.running * step >= 0).then(|| {
            now.running += step;
            Self { inode: Some(Arc::clone(inode)), step }
        })
    }
}

impl Drop for PartWrite {
    fn drop(&mut self) {
        let Some(inode) = &self.inode else { return };
        let mut now = inode.part_writes.lock();
        now.running -= self.step;
        if now.running == 0 {
            inode.changed.notify_all();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn writes_of_parts_of_pages_take_one_way_at_a_time() {
        let inode = Arc::new(Inode::default());
        let direct =
            [(); 2].map(|()| PartWrite::begin(&inode, true).expect("no other way is taken"));
        assert!(PartWrite::begin(&inode, false).is_none());
        let waiting = {
            let inode = Arc::clone(&inode);
            std::thread::spawn(move || drop(PartWrite::wait(&inode, false)))
        };
        drop(direct);
        waiting.join().expect("goes on once the others have ended");
        let cached = PartWrite::begin(&inode, false).expect("free again");
        assert!(PartWrite::begin(&inode, true).is_none());
        drop(cached);
        assert!(PartWrite::begin(&inode, true).is_some());
    }
}
