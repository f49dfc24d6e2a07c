//! Sizes and limits on the command line, where a sign could mean "more than now". No sign is
//! dropped.
//!
//! Called by clap. Pure.

use spline_process::config::rate;
use spline_types::{ByteSize, LimitChange};
use std::str::FromStr;

/// A size of something that has one already.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum NewSize {
    /// `20G`
    Total(ByteSize),
    /// `+10G`
    More(ByteSize),
}

impl NewSize {
    /// The total size. A call that names it can be repeated without growing twice.
    ///
    /// # Errors
    /// Those of `now`, which is awaited only if it is needed.
    pub(crate) async fn total(
        self,
        now: impl Future<Output = anyhow::Result<u64>>,
    ) -> anyhow::Result<ByteSize> {
        match self {
            Self::Total(size) => Ok(size),
            Self::More(more) => Ok(ByteSize(now.await?.saturating_add(more.0))),
        }
    }
}

impl FromStr for NewSize {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        match text.trim().strip_prefix('+') {
            Some(more) => more.parse().map(Self::More),
            None if text.trim().starts_with(['-', '−']) => Err("a volume can not shrink; write \
                                                                  a larger size, such as 20G, or \
                                                                  what to add, such as +10G"
                .into()),
            None => text.parse().map(Self::Total),
        }
    }
}

/// A size that could be taken for an increase, but is none.
///
/// # Errors
/// If it has a sign, or is no size.
pub(crate) fn total(text: &str) -> Result<ByteSize, String> {
    unsigned(text)?.parse()
}

/// `LIMIT=VALUE`
///
/// # Errors
/// What is wrong with it.
pub(crate) fn limit(text: &str) -> Result<LimitChange, String> {
    match setting(text)?.split_once('=') {
        Some(("bandwidth", value)) if value != "none" => {
            format!("bandwidth={}", rate::parse(value)?.0).parse()
        }
        _ => text.parse(),
    }
}

/// `KEY=VALUE`, which replaces the value that the key has.
///
/// # Errors
/// If the value has a plus.
pub(crate) fn setting(text: &str) -> Result<String, String> {
    unsigned(text.split_once('=').unwrap_or_default().1).map(|_| text.to_owned())
}

fn unsigned(text: &str) -> Result<&str, String> {
    if text.trim().starts_with('+') {
        Err("this is not added to the present value, write the total without +".into())
    } else {
        Ok(text)
    }
}
