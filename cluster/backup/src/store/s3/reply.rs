//! An answer to a request, and the signs by which it is one of S3.

use bytes::Bytes;
use quick_xml::events::Event;
use reqwest::StatusCode;
use reqwest::header::HeaderMap;
use serde::Deserialize;
use serde::de::DeserializeOwned;

pub(super) struct Reply {
    pub(super) status: StatusCode,
    pub(super) headers: HeaderMap,
    pub(super) body: Bytes,
}

/// What is shown of an error of S3. Its other fields may repeat the session token.
#[derive(Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub(super) struct ErrorBody {
    pub(super) code: String,
    pub(super) message: String,
    pub(super) region: Option<String>,
    pub(super) endpoint: Option<String>,
}

impl Reply {
    pub(super) fn header(&self, name: &str) -> Option<&str> {
        self.headers.get(name)?.to_str().ok()
    }

    /// Whether the body is XML with this root element.
    pub(super) fn has_root(&self, root: &str) -> bool {
        let mut reader = quick_xml::Reader::from_reader(&self.body[..]);
        loop {
            match reader.read_event() {
                Ok(Event::Start(tag)) => return tag.local_name().as_ref() == root,
                Ok(Event::Decl(_) | Event::Text(_) | Event::Comment(_)) => (),
                _ => return false,
            }
        }
    }

    /// The body, if it is a whole document with this root element.
    pub(super) fn xml<T: DeserializeOwned>(&self, root: &str) -> Option<T> {
        self.has_root(root).then(|| quick_xml::de::from_reader(&self.body[..]).ok())?
    }

    pub(super) fn error(&self) -> Option<ErrorBody> {
        self.xml("Error")
    }

    pub(super) fn is_no_such_key(&self) -> bool {
        self.status == StatusCode::NOT_FOUND
            && self.error().is_some_and(|error| error.code == "NoSuchKey")
    }

    pub(super) fn is_html(&self) -> bool {
        self.header("content-type").is_some_and(|kind| kind.to_ascii_lowercase().contains("html"))
    }

    /// Whether it is S3's success for an object. Web servers give their pages an ETag too, but no
    /// object of a backup is a page.
    pub(super) fn is_of_object(&self) -> bool {
        let text = self.body.trim_ascii_start();
        let starts_with = |tag: &str| {
            text.get(..tag.len()).is_some_and(|it| it.eq_ignore_ascii_case(tag.as_bytes()))
        };
        let is_page = !text.is_empty() && self.is_html()
            || ["<!doctype", "<html", "<?xml", "<error"].into_iter().any(starts_with);
        let has_tag = self.header("etag").is_some_and(|tag| !tag.starts_with("W/"));

        self.status == StatusCode::OK
            && !is_page
            && (has_tag || self.header("x-amz-request-id").is_some())
    }

    /// Whether a body that was cut off would have been noticed.
    pub(super) fn is_framed(&self) -> bool {
        self.header("content-length").or(self.header("transfer-encoding")).is_some()
    }
}
