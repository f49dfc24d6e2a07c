//! How commands speak with people and scripts: output, progress, questions and exit statuses.

pub(crate) mod confirmation;
pub(crate) mod exit_status;
pub(crate) mod output;
pub(crate) mod progress;
pub(crate) mod shell_quoting;
pub(crate) mod wait;
