//! How commands speak with people and scripts: output, progress, questions and exit statuses.

pub(crate) mod confirm;
pub(crate) mod exit;
pub(crate) mod output;
pub(crate) mod progress;
pub(crate) mod shell;
