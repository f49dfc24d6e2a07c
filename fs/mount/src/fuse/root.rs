//! The directory that a mount shows. The kernel always knows that as node 1.

use super::opcode::LOOKUP;
use spline_fileclient::{Caller, Dentry, Invalidation, Reply};
use spline_files::{Attributes, Errno, Ino, Link};
use std::time::Duration;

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
            of_regular_file => of_regular_file,
        }
    }

    /// Turns the client's reply to a lookup of `.` or `..` into that of any other name.
    ///
    /// # Errors
    /// `ESTALE` for a directory that was removed, or moved out of the mount.
    pub fn reply_for_kernel(self, caller: Caller, reply: Reply) -> Result<Reply, Errno> {
        let attributes = match reply {
            Reply::Attributes { attributes, .. } if caller.opcode == LOOKUP => attributes,
            Reply::Entries(dots) if caller.opcode == LOOKUP => {
                dots.last().ok_or(Errno::Stale)?.found.attributes
            }
            other => return Ok(other),
        };
        if attributes.ino == Ino::ROOT && self.0 != Ino::ROOT {
            return Err(Errno::Stale);
        }

        let attributes = Attributes { ino: self.node_of(attributes.ino), ..attributes };
        Ok(Reply::Found(Dentry { attributes, timeout: Duration::ZERO }))
    }
}
