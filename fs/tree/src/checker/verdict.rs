//! The outcome of checking one row, and lookups of the rows that it refers to.

use crate::keys::RowId;
use crate::rows::{RowError, Rows};
use spline_files::codec::{Codec, Malformed};

pub(super) type Verdict<T = ()> = Result<T, Finding>;

pub(super) enum Finding {
    /// The check goes on.
    Problem(String),
    /// The check ends.
    Failure(RowError),
}

impl From<&str> for Finding {
    fn from(problem: &str) -> Self {
        Self::Problem(problem.into())
    }
}

impl From<Malformed> for Finding {
    fn from(malformed: Malformed) -> Self {
        Self::Problem(malformed.to_string())
    }
}

pub(super) fn require(holds: bool, problem: &str) -> Verdict {
    if holds { Ok(()) } else { Err(problem.into()) }
}

pub(super) fn get<T: Codec>(rows: &dyn Rows, id: RowId) -> Verdict<Option<T>> {
    Ok(rows.get(&id.key()).map_err(Finding::Failure)?.map(T::from_bytes).transpose()?)
}
