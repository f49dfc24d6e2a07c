//! How commands speak with people and scripts: output, progress, questions and exit statuses.

pub mod confirm;
pub mod exit;
pub mod output;
pub mod progress;
pub mod shell;
