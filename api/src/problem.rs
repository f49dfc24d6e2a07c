//! The one format of errors (RFC 9457), and which refusal of the metadata server is which.

use axum::http::{HeaderValue, StatusCode, header};
use axum::response::{IntoResponse, Response};
use serde::Serialize;
use spline_admin::Error;
use utoipa::ToSchema;

pub(crate) const MEDIA_TYPE: &str = "application/problem+json";

/// The kind of an error, for programs.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Code {
    Invalid,
    Unauthenticated,
    Forbidden,
    NotFound,
    NoRoute,
    WrongMethod,
    Timeout,
    Differs,
    InUse,
    Refused,
    NoSpace,
    TooLarge,
    WrongHost,
    TooManyAttempts,
    Internal,
    Unavailable,
    OutcomeUnknown,
}

impl Code {
    const fn status(self) -> StatusCode {
        match self {
            Self::Invalid => StatusCode::BAD_REQUEST,
            Self::Unauthenticated => StatusCode::UNAUTHORIZED,
            Self::Forbidden => StatusCode::FORBIDDEN,
            Self::NotFound | Self::NoRoute => StatusCode::NOT_FOUND,
            Self::WrongMethod => StatusCode::METHOD_NOT_ALLOWED,
            Self::Timeout => StatusCode::REQUEST_TIMEOUT,
            Self::Differs | Self::InUse | Self::Refused | Self::NoSpace => StatusCode::CONFLICT,
            Self::TooLarge => StatusCode::PAYLOAD_TOO_LARGE,
            Self::WrongHost => StatusCode::MISDIRECTED_REQUEST,
            Self::TooManyAttempts => StatusCode::TOO_MANY_REQUESTS,
            Self::Internal => StatusCode::INTERNAL_SERVER_ERROR,
            Self::Unavailable | Self::OutcomeUnknown => StatusCode::SERVICE_UNAVAILABLE,
        }
    }

    pub(crate) fn because(self, detail: impl Into<String>) -> Problem {
        let (status, detail) = (self.status(), detail.into());
        let title = status.canonical_reason().unwrap_or_default();
        Problem { status: status.as_u16(), title, code: self, detail }
    }
}

/// Why a request has failed.
#[derive(Clone, Debug, Serialize, ToSchema)]
pub(crate) struct Problem {
    /// The status of HTTP.
    status: u16,
    /// Its name.
    title: &'static str,
    pub(crate) code: Code,
    /// What is wrong and what helps, for people.
    pub(crate) detail: String,
}

/// The refusal for a value that can not be read.
pub(crate) fn invalid(why: impl ToString) -> Problem {
    Code::Invalid.because(why.to_string())
}

impl From<Error> for Problem {
    fn from(error: Error) -> Self {
        use tonic::Code as Grpc;
        let code = match &error {
            Error::NoServer(_) | Error::Unavailable(_) | Error::Unsupported { .. } => {
                Code::Unavailable
            }
            Error::OutcomeUnknown { .. } => Code::OutcomeUnknown,
            Error::AlreadyExists(_) => Code::Differs,
            Error::NotFound(_) => Code::NotFound,
            Error::InUse(_) => Code::InUse,
            Error::Refused { code, .. } => match code {
                Grpc::InvalidArgument | Grpc::OutOfRange => Code::Invalid,
                Grpc::Unauthenticated => Code::Unauthenticated,
                Grpc::PermissionDenied => Code::Forbidden,
                Grpc::FailedPrecondition | Grpc::Aborted => Code::Refused,
                Grpc::ResourceExhausted => Code::NoSpace,
                Grpc::DeadlineExceeded | Grpc::Cancelled => Code::OutcomeUnknown,
                _ => Code::Internal,
            },
            _ => Code::Internal,
        };
        code.because(error.to_string())
    }
}

impl IntoResponse for Problem {
    fn into_response(self) -> Response {
        let body = serde_json::to_vec(&self).expect("only text and numbers");
        let mut response =
            (self.code.status(), [(header::CONTENT_TYPE, MEDIA_TYPE)], body).into_response();

        let (name, value) = match self.code {
            Code::Unauthenticated => (header::WWW_AUTHENTICATE, "Bearer"),
            Code::TooManyAttempts | Code::Unavailable => (header::RETRY_AFTER, "1"),
            _ => return response,
        };
        response.headers_mut().insert(name, HeaderValue::from_static(value));
        response
    }
}
