//! Where a store is, and the keys for it. There is no default endpoint, and keys are never looked for.

use crate::key::check_name;
use crate::{Error, Result};
use std::fmt;
use std::net::{Ipv4Addr, Ipv6Addr};
use std::path::PathBuf;

/// Stores without regions expect this one in signatures.
const REGION_DEFAULT: &str = "us-east-1";

/// Where a store is.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Location(pub(crate) Place);

#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) enum Place {
    Directory(PathBuf),
    S3(Bucket),
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct Bucket {
    pub(crate) endpoint: String,
    pub(crate) region: String,
    pub(crate) name: String,
    /// Empty, or ends with a slash.
    pub(crate) prefix: String,
}

impl Location {
    /// Takes `/DIRECTORY`, or `s3://BUCKET/PREFIX` with an endpoint. An empty endpoint or region counts as none.
    ///
    /// # Errors
    /// [`Error::Invalid`] for anything else.
    pub fn parse(url: &str, endpoint: Option<&str>, region: Option<&str>) -> Result<Self> {
        let [endpoint, region] = [endpoint, region].map(|text| text.filter(|text| !text.is_empty()));
        let invalid = |why: &str| Error::Invalid(format!("{why}: store={url:?}"));
        if url.starts_with('/') {
            return match endpoint.or(region) {
                None => Ok(Self(Place::Directory(url.into()))),
                Some(_) => Err(invalid("a directory has no endpoint and no region, leave them out")),
            };
        }
        let path = url
            .strip_prefix("s3://")
            .ok_or_else(|| invalid("not a store, use s3://BUCKET/PREFIX or an absolute path"))?;
        let endpoint =
            endpoint.ok_or_else(|| invalid("a store in S3 needs its server, add --endpoint https://HOST"))?;
        let endpoint = endpoint.trim_end_matches('/');
        if !is_endpoint(endpoint) {
            return Err(Error::Invalid(format!(
                "not an endpoint, use https://HOST[:PORT] or http://HOST[:PORT]: value={endpoint:?}"
            )));
        }
        let region = region.unwrap_or(REGION_DEFAULT);
        check_name("a region", region)?;
        let mut parts = path.trim_end_matches('/').split('/');
        parts.clone().try_for_each(|part| check_name("a bucket or a part of a prefix", part))?;
        let name = parts.next().unwrap_or_default().into();
        let prefix = parts.flat_map(|part| [part, "/"]).collect();
        Ok(Self(Place::S3(Bucket { endpoint: endpoint.into(), region: region.into(), name, prefix })))
    }

    /// Whether the store can only be opened with [`Keys`].
    pub fn needs_keys(&self) -> bool {
        matches!(self.0, Place::S3(_))
    }
}

/// Strict, because `object_store` panics when it signs a request whose URL is not valid.
fn is_endpoint(text: &str) -> bool {
    let Some(("http" | "https", authority)) = text.split_once("://") else { return false };
    let is_port = |port: &str| !port.starts_with('+') && port.parse::<u16>().is_ok();
    let host =
        authority.rsplit_once(':').filter(|(_, port)| is_port(port)).map_or(authority, |(host, _)| host);
    if let Some(address) = host.strip_prefix('[').and_then(|host| host.strip_suffix(']')) {
        return address.parse::<Ipv6Addr>().is_ok();
    }
    let ends_with_word = host.rsplit('.').next().is_some_and(|last| last.starts_with(char::is_alphabetic));
    host.parse::<Ipv4Addr>().is_ok()
        || ends_with_word && host.split('.').all(|label| check_name("a host", label).is_ok())
}

impl fmt::Display for Location {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.0 {
            Place::Directory(path) => path.display().fmt(f),
            Place::S3(Bucket { endpoint, name, prefix, .. }) => write!(f, "{endpoint}/{name}/{prefix}"),
        }
    }
}

/// What requests to S3 are signed with.
#[derive(Clone, PartialEq, Eq, serde::Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Keys {
    /// Names the account.
    pub access_key: String,
    /// Its secret.
    pub secret_key: String,
}

impl fmt::Debug for Keys {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Keys").finish_non_exhaustive()
    }
}
