//! Errors with the codes that CSI gives them.

use spline_admin::Error;
use std::fmt::Display;
use tonic::{Code, Response, Status};

/// How a call ends.
pub(crate) type Answer<T> = Result<Response<T>, Status>;

/// Why the cluster has refused a call, or not answered it.
pub(crate) fn of_cluster(error: Error) -> Status {
    let code = match &error {
        Error::AlreadyExists(_) => Code::AlreadyExists,
        Error::NotFound(_) => Code::NotFound,
        Error::InUse(_) => Code::FailedPrecondition,
        Error::Refused { code, .. } => *code,
        Error::NoServer(_) | Error::Unavailable(_) | Error::OutcomeUnknown { .. } => {
            Code::Unavailable
        }
        _ => Code::Internal,
    };
    Status::new(code, error.to_string())
}

pub(crate) fn internal(error: impl Display) -> Status {
    Status::internal(format!("{error:#}"))
}

pub(crate) fn missing(field: &str) -> Status {
    Status::invalid_argument(format!("a required field is missing: field={field}"))
}

/// The text of a field that must be set.
pub(crate) fn required<'a>(field: &str, text: &'a str) -> Result<&'a str, Status> {
    if text.is_empty() { Err(missing(field)) } else { Ok(text) }
}
