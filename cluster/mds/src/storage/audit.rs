//! The audited call under way. Its entry reaches the log together with the change that it makes.

pub(crate) mod text;
