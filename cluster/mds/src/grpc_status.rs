//! The gRPC status of a refusal.

use spline_metadata::refusal::{Refusal, RefusalKind};
use tonic::{Code, Status};

pub(crate) fn status_of(refusal: Refusal) -> Status {
    let code = match refusal.kind {
        RefusalKind::Invalid => Code::InvalidArgument,
        RefusalKind::NotFound => Code::NotFound,
        RefusalKind::Exists | RefusalKind::Replaced => Code::AlreadyExists,
        RefusalKind::Precondition | RefusalKind::InUse | RefusalKind::Fenced => {
            Code::FailedPrecondition
        }
        RefusalKind::Denied => Code::PermissionDenied,
        RefusalKind::Conflict => Code::Aborted,
        RefusalKind::NoSpace => Code::ResourceExhausted,
        RefusalKind::Unavailable => Code::Unavailable,
        RefusalKind::Internal => Code::Internal,
    };

    let mut status = Status::new(code, refusal.message);
    if refusal.kind == RefusalKind::InUse {
        status.metadata_mut().insert(spline_rpc::fault::IN_USE, 1.into());
    }
    status
}
