//! The part of HTTP/1.1 (RFC 9112) that a metrics scraper needs: one request and one answer on each
//! connection.
//!
//! Called by the endpoint's thread. The request is untrusted: its size is limited, and only its
//! first line and its token are parsed. Must not know sockets.

use prometheus_client::encoding::text::encode;
use prometheus_client::registry::Registry;
use std::io::{self, Read, Write};
use std::time::{Duration, Instant};

/// Longest request head, bytes; Prometheus sends about 300.
const HEAD_BYTES_MAX: usize = 8 << 10;
/// Time limit for a whole request head, even if single bytes arrive one by one. Scrapers send it at
/// once.
const HEAD_TIME_MAX: Duration = Duration::from_secs(2);

/// Returns the JSON of `/targets`, from which Prometheus discovers targets; `None` if it is
/// unknown.
pub type Targets = dyn Fn() -> Option<String> + Send;

/// Reads one request and answers it. `shown` returns what a bearer token may see of the page.
pub(super) fn answer(
    mut stream: impl Read + Write,
    registry: &Registry,
    targets: Option<&Targets>,
    shown: impl FnOnce(String, Option<&str>) -> String,
) -> io::Result<()> {
    let head = read_head(&mut stream)?;
    let refusal = |status| (status, "text/plain; charset=utf-8", format!("{status}\n"));
    let (status, kind, body) = match (path_of(&head), targets) {
        (Ok(b"/targets"), Some(targets)) => match targets() {
            Some(body) => ("200 OK", "application/json", body),
            None => refusal("503 Service Unavailable"),
        },
        (Ok(b"/metrics"), _) => {
            let mut body = String::new();
            encode(&mut body, registry).map_err(io::Error::other)?;
            let body = shown(body, bearer_token(&head));
            ("200 OK", "application/openmetrics-text; version=1.0.0; charset=utf-8", body)
        }
        (Ok(_), _) => refusal("404 Not Found"),
        (Err(status), _) => refusal(status),
    };
    let head = format!(
        "HTTP/1.1 {status}\r\n\
         Content-Type: {kind}\r\n\
         Content-Length: {}\r\n\
         Connection: close\r\n\
         \r\n",
        body.len()
    );
    stream.write_all(head.as_bytes())?;
    stream.write_all(body.as_bytes())?;
    stream.flush()
}

/// Reads up to the empty line, or up to the size limit.
fn read_head(stream: &mut impl Read) -> io::Result<Vec<u8>> {
    let mut head = Vec::with_capacity(1024);
    let mut part = [0; 1024];
    let deadline = Instant::now() + HEAD_TIME_MAX;
    while !head.windows(4).any(|four| four == b"\r\n\r\n") && head.len() < HEAD_BYTES_MAX {
        if Instant::now() > deadline {
            return Err(io::ErrorKind::TimedOut.into());
        }
        match stream.read(&mut part)? {
            0 => break,
            count => head.extend_from_slice(&part[..count]),
        }
    }
    Ok(head)
}

/// The path that a request head asks for, or the HTTP status of its refusal.
fn path_of(head: &[u8]) -> Result<&[u8], &'static str> {
    if !head.windows(4).any(|four| four == b"\r\n\r\n") {
        return Err(if head.len() >= HEAD_BYTES_MAX {
            "431 Request Header Fields Too Large"
        } else {
            "400 Bad Request"
        });
    }
    let line = head.split(|byte| *byte == b'\r').next().unwrap_or_default();
    let mut words = line.split(|byte| *byte == b' ');
    match (words.next(), words.next(), words.next()) {
        (Some(b"GET"), Some(target), Some(b"HTTP/1.1" | b"HTTP/1.0")) => {
            Ok(target.split(|byte| *byte == b'?').next().unwrap_or_default())
        }
        (Some(_), Some(_), Some(b"HTTP/1.1" | b"HTTP/1.0")) => Err("405 Method Not Allowed"),
        _ => Err("400 Bad Request"),
    }
}

/// The token in the header `Authorization` (RFC 6750).
fn bearer_token(head: &[u8]) -> Option<&str> {
    let mut headers = str::from_utf8(head).ok()?.lines().filter_map(|line| line.split_once(':'));
    let (_, value) = headers.find(|(name, _)| name.eq_ignore_ascii_case("authorization"))?;
    let (scheme, token) = value.trim().split_once(' ')?;
    scheme.eq_ignore_ascii_case("bearer").then_some(token.trim())
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn only_a_get_names_a_path() {
        assert_eq!(path_of(b"GET /metrics HTTP/1.1\r\n\r\n"), Ok(&b"/metrics"[..]));
        assert_eq!(path_of(b"GET /metrics?x=1 HTTP/1.0\r\nA: b\r\n\r\n"), Ok(&b"/metrics"[..]));
        assert_eq!(path_of(b"POST /metrics HTTP/1.1\r\n\r\n"), Err("405 Method Not Allowed"));
        assert_eq!(path_of(b"GET /metrics SPDY\r\n\r\n"), Err("400 Bad Request"));
        assert_eq!(path_of(b"GET /metrics HTTP/1.1\r\n"), Err("400 Bad Request"));
        assert_eq!(path_of(&[b'a'; HEAD_BYTES_MAX]), Err("431 Request Header Fields Too Large"));
    }

    #[test]
    fn only_a_bearer_has_a_token() {
        assert_eq!(bearer_token(b"GET / HTTP/1.1\r\nauthorization: Bearer a\r\n\r\n"), Some("a"));
        assert_eq!(bearer_token(b"GET / HTTP/1.1\r\nAuthorization: Basic a\r\n\r\n"), None);
    }

    proptest! {
        #[test]
        fn no_head_panics(head in proptest::collection::vec(any::<u8>(), 0..600)) {
            let _ = (path_of(&head), bearer_token(&head));
        }
    }
}
