//! What becomes of a change within `.snapshots`. Pure.

use spline_files::{Change, Errno, Link, Name};

pub(super) fn is_reserved(name: &Name) -> bool {
    name.bytes() == Name::SNAPSHOTS
}

/// Nothing changes in a snapshot, so each lock there is granted and none is kept. The mount replays
/// what has succeeded, so a change without effect takes the lock's place.
pub(super) fn waive_lock(change: &mut Change) {
    if let Change::Lock { ino, .. } = *change
        && ino.is_of_snapshots()
    {
        *change = Change::DropLocks { ino, owners: Vec::new() };
    }
}

/// The error for a change that the tree has refused. The tree knows nothing of `.snapshots`.
pub(super) fn refusal(change: &Change, errno: Errno) -> Errno {
    let is_inside = |link: &Link| link.directory.is_of_snapshots();
    let is_removed =
        |link: &Link| is_inside(link) || (errno == Errno::NotFound && is_reserved(&link.name));
    let is_read_only = match change {
        Change::Create(create) => is_inside(&create.link),
        Change::Link { ino, link } => ino.is_of_snapshots() || is_inside(link),
        Change::Unlink(link) | Change::RemoveDirectory(link) => is_removed(link),
        Change::Rename { from, to, .. } => is_removed(from) || is_inside(to),
        Change::Write(write) => write.ino.is_of_snapshots(),
        Change::Fallocate(fallocate) => fallocate.ino.is_of_snapshots(),
        Change::Map(map) => map.ino.is_of_snapshots(),
        Change::CreateUnnamed { directory: ino, .. }
        | Change::SetAttributes { ino, .. }
        | Change::SetXattr { ino, .. }
        | Change::RemoveXattr { ino, .. } => ino.is_of_snapshots(),
        Change::Lock { .. } | Change::DropLocks { .. } => false,
    };
    if is_read_only { Errno::ReadOnly } else { errno }
}
