//! What lay above a directory when a snapshot was cut. The way through its `.snapshots` passes the
//! live ancestors instead, so the kernel checks only those, and queries name no user.
//!
//! An old ancestor that kept somebody out is a barrier. If it still is an ancestor, and keeps out
//! the same users, the kernel has checked it. Otherwise the directory's old mode is narrowed.

use bytes::Bytes;
use spline_files::limits::ENTRIES_MAX;
use spline_files::{Attributes, Errno, Ino, Link, MountId, Name, Query, User, Value};
use spline_tree::{Error, Tree};

/// Twice as many as a path can name.
const ANCESTORS_MAX: usize = 4096;
const ACCESS_ACL: &[u8] = b"system.posix_acl_access";
const ALL_SEARCH: u32 = 0o111;
const OWNER_SEARCHES: u32 = 0o100;
const OWNER_BITS: u32 = 0o700;
/// The bits of the group are also the mask of an ACL.
const GROUP_AND_OTHER_BITS: u32 = 0o077;
/// In a listing, `..` follows this position.
const DOT_POSITION: u64 = 1;

/// An ancestor, with all that decides who may search it.
#[derive(PartialEq)]
struct Barrier {
    ino: Ino,
    owner: User,
    search_bits: u32,
    acl: Option<Bytes>,
}

#[derive(Default)]
pub(super) struct Ancestors {
    barriers: Vec<Barrier>,
    /// The names that lead to the directory. Empty unless its number may have been used again.
    path: Vec<Step>,
}

struct Step {
    link: Link,
    ino: Ino,
}

impl Ancestors {
    /// Reads the ancestors in a tree. Finding their names is slow in large directories.
    pub(super) fn of(tree: &mut Tree, mut ino: Ino, with_path: bool) -> Result<Self, Error> {
        let mut all = Self::default();
        for _ in 0..ANCESTORS_MAX {
            let Some(parent) = parent_of(tree, ino)? else { return Ok(all) };
            all.barriers.extend(barrier_of(tree, parent)?);
            if with_path {
                let link = Link { directory: parent, name: name_of(tree, parent, ino)? };
                all.path.push(Step { link, ino });
            }
            ino = parent;
        }
        Err(Errno::Loop.into())
    }

    /// About the memory that they take.
    pub(super) fn bytes(&self) -> usize {
        let acls: usize = self.barriers.iter().flat_map(|it| &it.acl).map(Bytes::len).sum();
        let names: usize = self.path.iter().map(|it| it.link.name.bytes().len()).sum();
        size_of_val(&self.barriers[..]) + acls + size_of_val(&self.path[..]) + names
    }

    pub(super) fn has_barriers(&self) -> bool {
        !self.barriers.is_empty()
    }

    /// Whether the live directory of the same number is the same one. After a rollback numbers are
    /// used again, so it must then have the same path too.
    pub(super) fn lead_to_same(&self, live: &mut Tree) -> Result<bool, Error> {
        for Step { link, ino } in &self.path {
            match live.query(MountId::default(), &Query::Lookup(link.clone())) {
                Ok(value) if value == Value::Inode(*ino) => {}
                Ok(_) | Err(Error::Refused(_)) => return Ok(false),
                Err(error) => return Err(error),
            }
        }
        Ok(true)
    }

    /// Leaves the directory to its owner if a barrier has gone, and only if that owner had all such
    /// barriers and could pass them.
    pub(super) fn narrow(&self, live: &Self, directory: &mut Attributes) {
        for gone in self.barriers.iter().filter(|it| !live.barriers.contains(it)) {
            directory.mode.0 &= !GROUP_AND_OTHER_BITS;
            if gone.owner.uid != directory.owner.uid || gone.search_bits & OWNER_SEARCHES == 0 {
                directory.mode.0 &= !OWNER_BITS;
            }
        }
    }
}

/// `None` for the root, and for a directory that was removed.
fn parent_of(tree: &mut Tree, directory: Ino) -> Result<Option<Ino>, Error> {
    let list = Query::List { directory, after: DOT_POSITION, count: 1 };
    match tree.query(MountId::default(), &list) {
        Ok(Value::Entries(entries)) if directory != Ino::ROOT => {
            Ok(entries.first().map(|entry| entry.ino))
        }
        Ok(_) | Err(Error::Refused(Errno::Stale)) => Ok(None),
        Err(error) => Err(error),
    }
}

fn barrier_of(tree: &mut Tree, ino: Ino) -> Result<Option<Barrier>, Error> {
    let Attributes { owner, mode, .. } = tree.attributes(ino)?;
    let query = Query::Xattr { ino, name: Bytes::from_static(ACCESS_ACL) };
    let acl = match tree.query(MountId::default(), &query) {
        Ok(Value::Bytes(acl)) => Some(acl),
        Ok(_) | Err(Error::Refused(Errno::NoXattr)) => None,
        Err(error) => return Err(error),
    };

    let search_bits = mode.0 & ALL_SEARCH;
    let is_barrier = search_bits != ALL_SEARCH || acl.is_some();
    Ok(is_barrier.then_some(Barrier { ino, owner, search_bits, acl }))
}

fn name_of(tree: &mut Tree, directory: Ino, child: Ino) -> Result<Name, Error> {
    let mut after = 0;
    loop {
        let list = Query::List { directory, after, count: ENTRIES_MAX };
        let Value::Entries(entries) = tree.query(MountId::default(), &list)? else {
            return Err(Errno::Io.into());
        };
        if let Some(entry) = entries.iter().find(|entry| entry.ino == child) {
            return Ok(Name::new(entry.name.clone())?);
        }
        after = entries.last().ok_or(Errno::Io)?.position;
    }
}
