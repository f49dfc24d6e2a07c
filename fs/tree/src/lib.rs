//! The operations of POSIX on sorted rows: names, extents, free space, quotas, ACLs and locks.
//!
//! Called by the file server. Must never know: IO, clocks, the journal, connections. Every request
//! is untrusted, and the same request on the same rows has the same effects.
//!
//! A [`Tree`] is one transaction. `keys` and `values` are the stored format, and [`check`] says
//! what must hold between rows.

#![forbid(unsafe_code)]

mod acl;
mod areas;
mod checker;
mod cleanup;
mod contents;
mod directories;
mod error;
mod extents;
mod grants;
mod inodes;
mod keys;
mod locks;
mod mounts;
mod names;
mod operations;
mod quotas;
mod rows;
mod space;
mod transaction;
mod tree;
mod values;
mod xattrs;

pub use areas::AREA_BYTES;
pub use checker::{CheckReport, check};
pub use error::Error;
pub use extents::{ReadPart, ReadPlan};
pub use mounts::MountRow;
pub use rows::{Changes, Key, NoRows, Overlay, Row, RowError, Rows, Scan};
pub use space::RESERVED_BYTES;
pub use transaction::{Effects, Piece, Progress, Request};
pub use tree::Tree;
pub use values::{Grantee, StoredAnswer};
