//! The messages between mounts and file servers, and the vocabulary of file systems.
//!
//! Called by all crates in `fs/`. Must never know: sockets, FUSE, how a file system is stored.
//!
//! A connection begins with a [`Preamble`]. Then each frame has one [`ToServer`] or [`ToMount`].
//! Rows and the slots of a mount use the same [`codec`].

#![forbid(unsafe_code)]

pub mod codec;
mod direct;
mod errno;
mod inode;
pub mod limits;
mod messages;
mod operations;
mod quota;
mod tier;

pub use direct::{ExtentList, FileExtent, Map, Receipt, SpaceGrant, Span};
pub use errno::Errno;
pub use inode::{Attributes, FileType, Ino, Mode, Name, Time, User};
pub use messages::{
    Answer, ChangeNumber, ChangeRequest, Hello, Info, LeasedInode, LockInfo, MountId, MountInfo,
    Origin, Preamble, Subject, ToMount, ToServer, VERSIONS,
};
pub use operations::{
    AttributeChanges, Change, Create, Entry, Fallocate, IfExists, Link, Lock, LockFamily,
    LockOwner, LockType, Query, RenameMode, Usage, Value, Write, XattrMode,
};
pub use quota::{DirectoryPath, Quota, QuotaChange, QuotaInfo, QuotaState, QuotaStatus};
pub use tier::{
    NeededObject, NeededObjects, TierUsage, UnreadableFile, Walk, WalkAction, WalkError, WalkLevel,
    WalkStep,
};
