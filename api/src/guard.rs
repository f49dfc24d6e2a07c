//! What every request passes first. Any web page can make a browser call this server, also on
//! loopback, so it must be meant for this host and come from the console's own pages.

use crate::Config;
use crate::metrics::Metrics;
use crate::problem::{self, Code, Problem};
use crate::server::Ends;
use axum::extract::{MatchedPath, Request, State};
use axum::http::uri::Authority;
use axum::http::{HeaderMap, HeaderValue, StatusCode, header};
use axum::middleware::Next;
use axum::response::{IntoResponse, Response};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// Longest request: a backup store may take a minute, and an election some seconds.
const REQUEST_LIMIT: Duration = Duration::from_secs(90);

/// In every answer.
const HEADERS: [(&str, &str); 5] = [
    (
        "content-security-policy",
        "default-src 'self'; base-uri 'none'; form-action 'none'; frame-ancestors 'none'",
    ),
    ("x-content-type-options", "nosniff"),
    ("referrer-policy", "no-referrer"),
    ("cross-origin-resource-policy", "same-origin"),
    ("cache-control", "no-store"),
];

/// How a browser sees this server. The guard puts it into each request.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Site {
    /// It may be that of a tunnel or a proxy; 0 for the default.
    pub(crate) port: u16,
    pub(crate) is_secure: bool,
}

pub(crate) struct Guard {
    names: Vec<String>,
    has_tls: bool,
    metrics: Metrics,
}

impl Guard {
    pub(crate) fn new(config: &Config, metrics: &Metrics) -> Self {
        Self { names: config.all_names(), has_tls: config.has_tls(), metrics: metrics.clone() }
    }

    /// A name that an attacker's DNS points here must not be answered.
    fn host(&self, request: &Request) -> Result<Authority, Problem> {
        let here = request.extensions().get::<Ends>().map(|ends| ends.server);
        let is_own = |host: &Authority| {
            let name = host.host().trim_matches(['[', ']']).to_ascii_lowercase();
            let is_here = |address: IpAddr| address.is_loopback() || Some(address) == here;
            self.names.contains(&name) || name.parse().is_ok_and(is_here)
        };

        let host = text(request.headers(), "host").unwrap_or_default();
        host.parse().ok().filter(is_own).ok_or_else(|| {
            Code::WrongHost.because(format!(
                "this server does not have that name; add it to names in api.toml: host={host:.255}"
            ))
        })
    }

    fn admit(&self, request: &Request) -> Result<Site, Problem> {
        let (host, headers) = (self.host(request)?, request.headers());
        let origin = text(headers, "origin");
        let is_own = match (text(headers, "sec-fetch-site"), origin) {
            // No page can forge it, and a proxy may have dropped the port from `Host`.
            (Some("same-origin"), _) => true,
            (Some(site), _) if site != "none" => false,
            (_, Some(origin)) => origin.split_once("://").is_some_and(|(_, it)| host == *it),
            _ => true,
        };

        // Other sites may link to the console.
        if !is_own && request.uri().path().starts_with("/api/") {
            return Err(Code::Forbidden.because(format!(
                "requests from the pages of other sites are refused; a proxy must pass the header \
                 Host on with its port: origin={:.255} host={host}",
                origin.unwrap_or("none")
            )));
        }
        let is_secure = self.has_tls || origin.is_some_and(|it| it.starts_with("https:"));
        Ok(Site { port: host.port_u16().unwrap_or(0), is_secure })
    }
}

/// The value of a header; empty if it is not text.
pub(crate) fn text<'a>(headers: &'a HeaderMap, name: &str) -> Option<&'a str> {
    headers.get(name).map(|value| value.to_str().unwrap_or_default())
}

pub(crate) async fn check(
    State(guard): State<Arc<Guard>>,
    mut request: Request,
    next: Next,
) -> Response {
    let begun = Instant::now();
    let route = request.extensions().get().map_or("", MatchedPath::as_str).to_owned();
    let mut response = match guard.admit(&request) {
        Ok(site) => {
            request.extensions_mut().insert(site);
            let late = Code::OutcomeUnknown.because("no answer in time, check what was changed");
            let answered = tokio::time::timeout(REQUEST_LIMIT, next.run(request)).await;
            answered.map_or_else(|_| late.into_response(), in_our_format)
        }
        Err(refusal) => refusal.into_response(),
    };

    for (name, value) in HEADERS {
        response.headers_mut().insert(name, HeaderValue::from_static(value));
    }
    let labels = [("route", route), ("status", response.status().as_str().to_owned())];
    guard.metrics.requests.get_or_create(&labels).inc();
    guard.metrics.request_seconds.observe(begun.elapsed().as_secs_f64());
    response
}

/// The router's own refusals have no body.
fn in_our_format(response: Response) -> Response {
    let problem = match response.status() {
        _ if text(response.headers(), "content-type") == Some(problem::MEDIA_TYPE) => {
            return response;
        }
        StatusCode::NOT_FOUND => Code::NoRoute.because(
            "no such route, see /openapi.json; no route ends with a slash, and in a name a slash \
             is %2F. If a proxy decodes that, write - for the name, and add ?name=NAME",
        ),
        StatusCode::METHOD_NOT_ALLOWED => {
            Code::WrongMethod.because("this route has other methods, see /openapi.json")
        }
        _ => return response,
    };

    let mut ours = problem.into_response();
    ours.headers_mut()
        .extend(response.headers().get(header::ALLOW).map(|it| (header::ALLOW, it.clone())));
    ours
}
