//! Where a store is, and the keys for it. There is no default endpoint, and keys are never looked
//! for.

use crate::object_keys::ensure_name;
use crate::{Error, Result};
use std::fmt;
use std::path::PathBuf;
use url::{Host, Url};

/// Stores without regions expect this one in signatures.
const REGION_DEFAULT: &str = "us-east-1";
/// Longest prefix. A key may have 1024 bytes, and the rest of it needs less than 300.
const PREFIX_BYTES_MAX: usize = 700;

/// Where a store is.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Location(pub(crate) Address);

#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) enum Address {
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
    /// Takes `/DIRECTORY`, or `s3://BUCKET/PREFIX` with an endpoint. An empty endpoint or region
    /// counts as none.
    ///
    /// # Errors
    /// [`Error::Invalid`] for anything else.
    pub fn parse(url: &str, endpoint: Option<&str>, region: Option<&str>) -> Result<Self> {
        let [endpoint, region] =
            [endpoint, region].map(|text| text.filter(|text| !text.is_empty()));
        let invalid = |why: &str| Error::Invalid(format!("{why}: store={url:?}"));

        if url.starts_with('/') {
            return match endpoint.or(region) {
                None => Ok(Self(Address::Directory(url.into()))),
                Some(_) => {
                    Err(invalid("a directory has no endpoint and no region, leave them out"))
                }
            };
        }

        let path = url
            .strip_prefix("s3://")
            .ok_or_else(|| invalid("not a store, use s3://BUCKET/PREFIX or an absolute path"))?;

        let endpoint = endpoint.ok_or_else(|| {
            invalid("a store in S3 needs its server, add --endpoint https://HOST")
        })?;
        let endpoint = endpoint.trim_end_matches('/');
        if !is_endpoint(endpoint) {
            return Err(Error::Invalid(format!(
                "not an endpoint, use https://HOST[:PORT][/PATH] or the same with http://: \
                 value={endpoint:?}"
            )));
        }

        let region = region.unwrap_or(REGION_DEFAULT);
        ensure_name("a region", region)?;

        let mut parts = path.trim_end_matches('/').split('/');
        let name = parts.next().unwrap_or_default();
        ensure_name("a bucket", name)?;
        let prefix: String = parts.clone().flat_map(|part| [part, "/"]).collect();
        if prefix.len() > PREFIX_BYTES_MAX || !parts.all(is_part_of_prefix) {
            return Err(invalid(&format!(
                "not a prefix, use at most {PREFIX_BYTES_MAX} bytes without ? # % and \\, and no \
                 part that is empty, is . or .., or has a space at its start or end"
            )));
        }

        Ok(Self(Address::S3(Bucket {
            endpoint: endpoint.into(),
            region: region.into(),
            name: name.into(),
            prefix,
        })))
    }

    /// Whether the store can only be opened with [`Keys`].
    pub fn needs_keys(&self) -> bool {
        matches!(self.0, Address::S3(_))
    }
}

impl Bucket {
    /// Its URL. With `in_host` its name leads the host's, where the endpoint may have it already;
    /// `None` if that makes no host name.
    pub(crate) fn url(&self, in_host: bool) -> Option<Url> {
        let Self { endpoint, name, .. } = self;
        let (scheme, rest) = endpoint.split_once("://")?;
        let url = if !in_host {
            format!("{endpoint}/{name}")
        } else if rest.starts_with(&format!("{name}.")) {
            endpoint.clone()
        } else {
            format!("{scheme}://{name}.{rest}")
        };
        Url::parse(&url).ok().filter(|url| !in_host || url.domain().is_some())
    }
}

/// Refuses what servers resolve as file systems do, and what shows that options or escapes of a URL
/// were meant.
fn is_part_of_prefix(part: &str) -> bool {
    !matches!(part, "" | "." | "..")
        && part.trim() == part
        && !part.contains(|c: char| c.is_control() || matches!(c, '?' | '#' | '%' | '\\'))
}

/// The parser of URLs judges host and port. It drops or reinterprets what it does not expect, so
/// the text must also be plain: no credentials, escapes, query or fragment.
fn is_endpoint(text: &str) -> bool {
    let Some(("http" | "https", rest)) = text.split_once("://") else { return false };
    let Ok(url) = Url::parse(text) else { return false };

    let mut parts = rest.split('/');
    let authority = parts.next().unwrap_or_default();
    let is_plain = !authority.is_empty()
        && !authority.ends_with(':')
        && authority.chars().all(|c| c.is_ascii_alphanumeric() || ".-_:[]".contains(c))
        && parts.all(|part| ensure_name("a path", part).is_ok());

    let is_host = |host| match host {
        Host::Domain(name) => is_host_name(name),
        // The parser also reads `127.1` and `0x7f000001` as addresses.
        Host::Ipv4(address) => authority.split(':').next() == Some(&address.to_string()),
        Host::Ipv6(_) => true,
    };
    is_plain && url.host().is_some_and(is_host)
}

fn is_host_name(name: &str) -> bool {
    name.split('.').all(|label| ensure_name("a host", label).is_ok())
        && name.rsplit('.').next().is_some_and(|last| last.starts_with(char::is_alphabetic))
}

impl fmt::Display for Location {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.0 {
            Address::Directory(path) => path.display().fmt(f),
            Address::S3(bucket) => bucket.fmt(f),
        }
    }
}

impl fmt::Display for Bucket {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}/{}", self.endpoint, self.name, self.prefix)
    }
}

/// What requests to a store in S3 are signed with, and how a worker reaches it.
#[derive(Clone, Default, PartialEq, Eq, serde::Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct Keys {
    /// Names the account.
    pub access_key: Option<String>,
    /// Its secret.
    pub secret_key: Option<String>,
    /// Belongs to temporary keys.
    pub session_token: Option<String>,
    /// A file that has the three above. The caller puts them in its place.
    pub keys_file: Option<PathBuf>,
    /// Certificates that are trusted beside the host's CAs: those of CAs, or the server's own.
    pub ca_file: Option<PathBuf>,
    /// The content of that file. The caller reads it.
    #[serde(skip)]
    pub ca_text: String,
    /// The URL of an HTTP proxy; empty for none. Without it the environment decides.
    pub proxy: Option<String>,
    /// Whether the bucket is named in the host name instead of the path.
    pub virtual_hosted: bool,
}

impl Keys {
    /// Checks the values, without reading files.
    ///
    /// # Errors
    /// The first wrong one, with its key and what would be right. No secret is quoted.
    pub fn check(&self) -> Result<(), String> {
        let Self { access_key, secret_key, session_token, keys_file, ca_file, proxy, .. } = self;
        if keys_file.is_some()
            && [access_key, secret_key, session_token].into_iter().any(Option::is_some)
        {
            return Err("keys_file: write the keys either in that file or here".into());
        }
        for (key, value) in [("access_key", access_key), ("secret_key", secret_key)] {
            if value.is_none() && keys_file.is_none() {
                return Err(format!(
                    "{key}: it is missing, write access_key and secret_key, or keys_file"
                ));
            }
        }
        for (key, path) in [("keys_file", keys_file), ("ca_file", ca_file)] {
            if let Some(path) = path.as_ref().filter(|path| !path.is_absolute()) {
                return Err(format!("{key}: write an absolute path: value={}", path.display()));
            }
        }

        let is_proxy = |text: &str| {
            let is_plain = |url: Url| url.path() == "/" && url.query().or(url.fragment()).is_none();
            (text.starts_with("http://") || text.starts_with("https://"))
                && text.chars().all(|c| c.is_ascii_graphic())
                && Url::parse(text).is_ok_and(is_plain)
        };
        if proxy.as_deref().is_none_or(|proxy| proxy.is_empty() || is_proxy(proxy)) {
            Ok(())
        } else {
            Err("proxy: write http://[USER:PASSWORD@]HOST:PORT or the same with https://, or \
                     \"\" for none"
                .into())
        }
    }
}

impl fmt::Debug for Keys {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Keys").finish_non_exhaustive()
    }
}
