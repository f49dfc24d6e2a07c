//! What a gRPC status means to a caller: its [`Fault`], and its cause as text.

use spline_types::{Fault, Invalid, Unavailable};
use tonic::{Code, Status};

/// The fault that a status code stands for. Codes that Spline never sends are sorted by whether a
/// retry may help.
pub const fn fault_of(code: Code) -> Fault {
    match code {
        Code::InvalidArgument | Code::NotFound | Code::AlreadyExists | Code::OutOfRange => {
            Fault::Invalid(Invalid::Flags)
        }
        Code::Unimplemented => Fault::Unsupported,
        Code::PermissionDenied | Code::Unauthenticated => Fault::ReadOnly,
        Code::ResourceExhausted => Fault::NoSpace,
        Code::FailedPrecondition => Fault::Fenced,
        Code::DataLoss => Fault::Corrupt,
        Code::Unavailable | Code::DeadlineExceeded | Code::Cancelled | Code::Aborted => {
            Fault::Unavailable(Unavailable::Unreachable)
        }
        Code::Ok | Code::Unknown | Code::Internal => Fault::Internal,
    }
}

/// The cause of a status as text, never empty. That is the text of the innermost error, such as
/// "connection refused": the errors around it only say that a transport has failed. A server that
/// does not know a call sends no text at all.
pub fn cause_of(status: &Status) -> String {
    let causes = std::iter::successors(std::error::Error::source(status), |&error| error.source());
    let text = causes.last().map_or_else(|| status.message().to_owned(), ToString::to_string);
    match status.code() {
        _ if !text.is_empty() => text,
        Code::Unimplemented => "another service of Spline answers there, or an older metadata \
                                server, set mds to its host:port"
            .to_owned(),
        code => code.to_string(),
    }
}

/// Key of the gRPC metadata that marks a refusal because something is in use.
pub const IN_USE: &str = "spline-in-use";

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_retry_that_may_help_is_unavailable() {
        assert_eq!(fault_of(Code::Unavailable), Fault::Unavailable(Unavailable::Unreachable));
        assert_eq!(fault_of(Code::DeadlineExceeded), Fault::Unavailable(Unavailable::Unreachable));
        assert_eq!(fault_of(Code::InvalidArgument), Fault::Invalid(Invalid::Flags));
        assert_eq!(fault_of(Code::FailedPrecondition), Fault::Fenced);
        assert_eq!(fault_of(Code::Unknown), Fault::Internal);
    }

    #[test]
    fn a_status_without_words_says_something() {
        assert_eq!(cause_of(&Status::internal("disk is gone")), "disk is gone");
        assert!(
            cause_of(&Status::new(Code::Unimplemented, ""))
                .contains("another service of Spline answers")
        );
        assert!(!cause_of(&Status::new(Code::Internal, "")).is_empty());
    }
}
