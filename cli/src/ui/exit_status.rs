//! Exit statuses that tell scripts why a command was refused.
//!
//! Used by the commands on snapshots, clones, tasks and backups, and some others:
//! docs/reference/exit-codes.md lists them. The rest exit with 1 for every refusal, on which
//! scripts rely. Pure.

use spline_admin::Error;

/// The end of a command's help.
pub(crate) const HELP: &str = "Exit status:\n  \
                        0  it is as asked, perhaps since before\n  \
                        1  failure\n  \
                        2  wrong usage\n  \
                        3  it exists, but differs\n  \
                        4  not found\n  \
                        5  in use";

/// The end of a command's help, with one example before [`HELP`].
pub(crate) fn help_with_example(example: &str) -> String {
    format!("Example:\n  {example}\n\n{HELP}")
}

/// Exit status of `cluster status` if the cluster answers, but guests can not write or this is not
/// known.
pub(crate) const NOT_SERVING: u8 = 3;

/// The status was printed, and does not say that guests can write.
#[derive(Debug, thiserror::Error)]
#[error("guests' writes wait or are refused, or can not be judged yet")]
pub(crate) struct NotServing;

/// A refusal with an exit status of its own.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub(crate) enum Refusal {
    /// The name belongs to something other than what was asked for.
    #[error("{0}")]
    Differs(String),
    /// Something that the command needs does not exist.
    #[error("{0}")]
    NotFound(String),
    /// Somebody else uses it.
    #[error("{0}")]
    InUse(String),
}

impl Refusal {
    /// The refusal of a command or of the metadata server that has caused an error, if any.
    pub(crate) fn of(error: &anyhow::Error) -> Option<Self> {
        match error.downcast_ref() {
            Some(Error::AlreadyExists(message)) => Some(Self::Differs(message.clone())),
            Some(Error::NotFound(message)) => Some(Self::NotFound(message.clone())),
            Some(Error::InUse(message)) => Some(Self::InUse(message.clone())),
            _ => error.downcast_ref().cloned(),
        }
    }

    /// The exit status.
    pub(crate) const fn status(&self) -> u8 {
        match self {
            Self::Differs(_) => 3,
            Self::NotFound(_) => 4,
            Self::InUse(_) => 5,
        }
    }
}

/// Turns "not found" into `None`.
///
/// # Errors
/// All others.
pub(crate) fn if_found<T>(
    result: Result<T, impl Into<anyhow::Error>>,
) -> anyhow::Result<Option<T>> {
    match result.map_err(Into::into) {
        Err(error) if matches!(Refusal::of(&error), Some(Refusal::NotFound(_))) => Ok(None),
        result => result.map(Some),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn refusals_of_the_metadata_server_keep_their_status_below_a_context() {
        for (error, status) in [
            (Error::AlreadyExists("a".into()), Some(3)),
            (Error::NotFound("a".into()), Some(4)),
            (Error::InUse("a".into()), Some(5)),
            (Error::Unavailable("a".into()), None),
        ] {
            let error = anyhow::Error::from(error).context("while testing");
            assert_eq!(Refusal::of(&error).map(|refusal| refusal.status()), status, "{error:#}");
        }
    }
}
