//! The requests that a store in S3 is sent.

use bytes::Bytes;
use std::ops::Range;

/// Keys are from the store's prefix on, the prefix of a listing is from the bucket on.
pub(super) enum Request<'a> {
    Put { key: &'a str, bytes: &'a Bytes, has_checksum: bool },
    Get(&'a str),
    GetRange(&'a str, Range<u64>),
    Head(&'a str),
    Delete(&'a str),
    List { prefix: &'a str, is_shallow: bool, token: Option<&'a str> },
}

impl Request<'_> {
    pub(super) fn op(&self) -> &'static str {
        match self {
            Self::Put { .. } => "put",
            Self::Get(_) | Self::GetRange(..) | Self::Head(_) => "get",
            Self::Delete(_) => "delete",
            Self::List { .. } => "list",
        }
    }
}
