//! Reads a page of ListObjectsV2. A sweep removes what no listed manifest needs, so what may be
//! incomplete is an error.

use super::reply::Reply;
use crate::store::Item;
use crate::{Error, Result};
use percent_encoding::percent_decode_str;
use reqwest::StatusCode;
use serde::de::Error as _;
use serde::{Deserialize, Deserializer};
use std::time::SystemTime;

/// Entries of a full page, unless the server says otherwise.
const ENTRIES_DEFAULT: usize = 1000;

/// Names are from the listed folder on.
pub(super) struct Page {
    pub(super) items: Vec<Item>,
    pub(super) folders: Vec<String>,
    /// The token of the next page.
    pub(super) next: Option<String>,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct Listing {
    prefix: String,
    is_truncated: Option<bool>,
    max_keys: Option<usize>,
    next_continuation_token: Option<String>,
    contents: Vec<Object>,
    common_prefixes: Vec<Folder>,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Object {
    key: String,
    size: u64,
    #[serde(deserialize_with = "time")]
    last_modified: SystemTime,
    storage_class: Option<String>,
}

fn time<'a, D: Deserializer<'a>>(from: D) -> std::result::Result<SystemTime, D::Error> {
    let time = String::deserialize(from)?.trim().parse::<jiff::Timestamp>();
    time.and_then(SystemTime::try_from).map_err(D::Error::custom)
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Folder {
    prefix: String,
}

impl Page {
    /// `None` if the reply is no listing at all.
    pub(super) fn parse(reply: &Reply, prefix: &str) -> Option<Result<Self>> {
        let listing = reply.xml("ListBucketResult").filter(|_| reply.status == StatusCode::OK)?;
        Some(Self::check(listing, prefix))
    }

    fn check(listing: Listing, prefix: &str) -> Result<Self> {
        let entries = listing.contents.len() + listing.common_prefixes.len();
        let is_full = entries >= listing.max_keys.unwrap_or(ENTRIES_DEFAULT);
        let next = listing.next_continuation_token.filter(|token| !token.is_empty());
        if listing.is_truncated.unwrap_or(is_full) && next.is_none() {
            return Err(Error::Unavailable(
                "its listing is cut off without a token for the rest; the server must support \
                 ListObjectsV2"
                    .into(),
            ));
        }

        let other = || {
            Error::Unavailable(format!(
                "it lists another folder than {prefix}; a proxy must pass queries on, and must \
                 not cache"
            ))
        };
        let echoed = percent_decode_str(&listing.prefix).decode_utf8_lossy();
        let plain = |text: &str| text.trim_matches('/').replace('+', " ");
        if !echoed.is_empty() && plain(&echoed) != plain(prefix) {
            return Err(other());
        }

        let mut page = Self { items: Vec::new(), folders: Vec::new(), next };
        for Object { key, size, last_modified, storage_class } in listing.contents {
            let name = key.strip_prefix(prefix).ok_or_else(other)?.into();
            let class = storage_class.filter(|class| !class.is_empty() && class != "STANDARD");
            // Consoles and some servers mark a folder with such an object.
            if !key.ends_with('/') {
                page.items.push(Item { name, length: size, written: last_modified, class });
            }
        }
        for folder in listing.common_prefixes {
            let name = folder.prefix.strip_prefix(prefix).ok_or_else(other)?.trim_end_matches('/');
            page.folders.extend((!name.is_empty()).then(|| name.into()));
        }
        Ok(page)
    }
}
