//! How the metadata is replicated and kept: the log, the tables on disk, and dumps of them.

pub(crate) mod audit;
pub(crate) mod dump;
pub(crate) mod log;
pub(crate) mod machine;
pub mod tables;
pub(crate) mod voters;
