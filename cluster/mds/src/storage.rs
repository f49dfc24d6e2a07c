//! How the metadata is replicated and kept: the log, the tables on disk, and dumps of them.

pub(crate) mod audit;
pub mod dump;
pub mod log;
pub mod machine;
pub mod tables;
pub mod voters;
