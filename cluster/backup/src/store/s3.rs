//! A store in S3. It uses only what every server has: PUT, GET, HEAD and DELETE of one object, and ListObjectsV2.

use super::{Answer, Backend, Item, OBJECT_BYTES_MAX};
use crate::location::Bucket;
use crate::{Error, Keys, Result};
use bytes::Bytes;
use futures_util::TryStreamExt;
use object_store::aws::{AmazonS3, AmazonS3Builder};
use object_store::path::Path;
use object_store::{BackoffConfig, ClientOptions, ObjectStore, ObjectStoreExt, RetryConfig};
use std::time::Duration;

/// Longest request. It lets the parallel requests of a backup through a line of 5 Mbit/s.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(60);
/// Codes of errors that no repetition helps against, with what does.
const REFUSALS: [(&str, &str); 6] = [
    ("NoSuchBucket", "make the bucket"),
    ("AuthorizationHeaderMalformed", "check its region"),
    ("RequestTimeTooSkewed", "set the worker's clock"),
    ("InvalidAccessKeyId", CHECK_KEYS),
    ("SignatureDoesNotMatch", CHECK_KEYS),
    ("AccessDenied", CHECK_KEYS),
];
const CHECK_KEYS: &str = "check the keys in worker.toml, and that they may put, get, list and delete";

pub(super) struct S3 {
    client: AmazonS3,
    prefix: String,
    /// Without TLS.
    is_plain: bool,
}

impl S3 {
    pub(super) fn new(bucket: &Bucket, keys: &Keys) -> Result<Self> {
        let is_plain = bucket.endpoint.starts_with("http://");
        let options = ClientOptions::new()
            .with_allow_http(is_plain)
            .with_no_system_certificates(is_plain)
            .with_timeout(REQUEST_TIMEOUT);
        // A few quick repetitions here, so that one failed page does not restart a listing of hundreds.
        let backoff = BackoffConfig { init_backoff: super::PAUSES.0, ..BackoffConfig::default() };
        let client = AmazonS3Builder::new()
            .with_client_options(options)
            .with_retry(RetryConfig { backoff, max_retries: 2, retry_timeout: super::RETRY_FOR })
            .with_endpoint(&bucket.endpoint)
            .with_region(&bucket.region)
            .with_bucket_name(&bucket.name)
            .with_access_key_id(&keys.access_key)
            .with_secret_access_key(&keys.secret_key)
            .with_disable_bulk_delete(true)
            .build()
            .map_err(|error| {
                Error::Refused(format!(
                    "can not set up a client for S3, check the host's CA certificates: cause={}",
                    describe(&error)
                ))
            })?;
        Ok(Self { client, prefix: bucket.prefix.clone(), is_plain })
    }

    fn path(&self, key: &str) -> Path {
        format!("{}{key}", self.prefix).into()
    }
}

/// One line, with the innermost cause, which says "connection refused" or what is wrong with a certificate.
fn describe(error: &object_store::Error) -> String {
    /// A proxy may answer with a whole page.
    const CHARS_MAX: usize = 1000;
    let mut text = error.to_string();
    let innermost = std::iter::successors(std::error::Error::source(error), |error| error.source()).last();
    if let Some(cause) = innermost.map(ToString::to_string).filter(|cause| !text.contains(cause)) {
        text = format!("{text}: {cause}");
    }
    text.chars().filter(|c| !c.is_control()).take(CHARS_MAX).collect()
}

fn judge(error: object_store::Error) -> Error {
    use object_store::Error::{PermissionDenied, Unauthenticated};
    let cause = describe(&error);
    let remedy = REFUSALS
        .iter()
        .find(|(code, _)| cause.contains(&format!("<Code>{code}<")))
        .map(|(_, remedy)| *remedy);
    match remedy.or(matches!(error, PermissionDenied { .. } | Unauthenticated { .. }).then_some(CHECK_KEYS)) {
        Some(remedy) => Error::Refused(format!("the backup store refuses, {remedy}: cause={cause}")),
        None => Error::Unavailable(cause),
    }
}

/// Tells a missing object from a missing bucket, and from other errors.
fn if_found<T>(result: object_store::Result<T>) -> Result<Option<T>> {
    let is_missing = matches!(result, Err(object_store::Error::NotFound { .. }));
    match result.map_err(judge) {
        Err(Error::Unavailable(_)) if is_missing => Ok(None),
        other => other.map(Some),
    }
}

impl Backend for S3 {
    /// The signature has the body's SHA-256, but not every server compares it. SeaweedFS 4.18 ignores `x-amz-checksum-sha256` as well.
    fn may_alter(&self) -> bool {
        self.is_plain
    }

    fn put<'a>(&'a self, key: &'a str, bytes: Bytes) -> Answer<'a, ()> {
        Box::pin(async move { self.client.put(&self.path(key), bytes.into()).await.map(drop).map_err(judge) })
    }

    fn get<'a>(&'a self, key: &'a str) -> Answer<'a, Option<Bytes>> {
        Box::pin(async move {
            let Some(answer) = if_found(self.client.get(&self.path(key)).await)? else { return Ok(None) };
            let mut bytes = Vec::with_capacity(answer.meta.size.min(OBJECT_BYTES_MAX as u64) as usize);
            let mut body = answer.into_stream();
            while bytes.len() < OBJECT_BYTES_MAX
                && let Some(part) = body.try_next().await.map_err(judge)?
            {
                bytes.extend_from_slice(&part);
            }
            Ok(Some(bytes.into()))
        })
    }

    fn length<'a>(&'a self, key: &'a str) -> Answer<'a, Option<u64>> {
        Box::pin(
            async move { Ok(if_found(self.client.head(&self.path(key)).await)?.map(|object| object.size)) },
        )
    }

    fn remove<'a>(&'a self, key: &'a str) -> Answer<'a, ()> {
        Box::pin(async move { if_found(self.client.delete(&self.path(key)).await).map(drop) })
    }

    fn items<'a>(&'a self, folder: &'a str) -> Answer<'a, Vec<Item>> {
        Box::pin(async move {
            let (mut items, prefix) = (Vec::new(), format!("{}{folder}", self.prefix));
            let mut listing = self.client.list(Some(&self.path(folder)));
            while let Some(object) = listing.try_next().await.map_err(judge)? {
                if let Some(name) = object.location.as_ref().strip_prefix(&prefix) {
                    items.push(Item {
                        name: name.into(),
                        length: object.size,
                        written: object.last_modified.into(),
                    });
                }
            }
            Ok(items)
        })
    }

    fn folders<'a>(&'a self, folder: &'a str) -> Answer<'a, Vec<String>> {
        Box::pin(async move {
            let listing = self.client.list_with_delimiter(Some(&self.path(folder))).await.map_err(judge)?;
            Ok(listing.common_prefixes.iter().filter_map(Path::filename).map(String::from).collect())
        })
    }
}
