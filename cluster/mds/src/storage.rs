//! How the metadata is replicated and kept: the log, the tables on disk, and dumps of them.

pub(crate) mod audited_call;
pub(crate) mod catalogue;
pub(crate) mod dump;
pub(crate) mod meta_log;
pub(crate) mod state_machine;
pub mod tables;
pub(crate) mod voters;
