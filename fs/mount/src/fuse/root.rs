//! The directory that a mount shows. The kernel always knows that as node 1.

use spline_fileclient::Invalidation;
use spline_files::{Ino, Link};

/// The inode at the top of a mount.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Root(pub Ino);

impl Root {
    pub(super) fn inode_of(self, node: Ino) -> Ino {
        if node == Ino::ROOT { self.0 } else { node }
    }

    /// The node id of an inode.
    pub fn node_of(self, ino: Ino) -> Ino {
        if ino == self.0 { Ino::ROOT } else { ino }
    }

    /// The same invalidation, with node ids.
    pub fn for_kernel(self, invalidation: Invalidation) -> Invalidation {
        match invalidation {
            Invalidation::Name(link) => {
                Invalidation::Name(Link { directory: self.node_of(link.directory), ..link })
            }
            Invalidation::Pages(ino) => Invalidation::Pages(self.node_of(ino)),
        }
    }
}
