//! Refuses the parts of a request that its route would not read. A caller who sends
//! `?dry_run=true` must not have a volume deleted. The description says what each route reads.

use crate::extractors::body_of;
use crate::problem::{Problem, invalid};
use axum::body::Body;
use axum::extract::{MatchedPath, Request, State};
use axum::http::request::Parts;
use axum::middleware::Next;
use axum::response::Response;
use serde_json::Value;
use std::sync::Arc;

/// The parameter that has the name if the path has `-` in its place.
const NAME: &str = "name";

/// `description` is the content of `openapi.json`.
pub(crate) async fn refuse(
    State(description): State<Arc<Value>>,
    request: Request,
    next: Next,
) -> Result<Response, Problem> {
    let (head, body) = request.into_parts();
    let route = head.extensions.get().map_or("", MatchedPath::as_str);
    let method = head.method.as_str().to_ascii_lowercase().replace("head", "get");
    let operation = &description["paths"][route][method];
    // The router refuses a method that the route lacks.
    if operation.is_null() {
        return Ok(next.run(Request::from_parts(head, body)).await);
    }

    ensure_known(&head, &parameters(operation, route, head.uri.path()))?;
    if !operation["requestBody"].is_null() {
        return Ok(next.run(Request::from_parts(head, body)).await);
    }

    let sent = body_of(Request::from_parts(head.clone(), body)).await?;
    if !matches!(sent.trim_ascii(), b"" | b"{}" | b"null") {
        return Err(invalid("this route reads no body; its parameters are in /openapi.json"));
    }
    Ok(next.run(Request::from_parts(head, Body::empty())).await)
}

/// The names that the query may have.
fn parameters<'a>(operation: &'a Value, route: &str, path: &str) -> Vec<&'a str> {
    let all = operation["parameters"].as_array().into_iter().flatten();
    let in_query = all.filter(|parameter| parameter["in"] == "query");
    let mut names = Vec::from_iter(in_query.filter_map(|parameter| parameter["name"].as_str()));

    let mut segments = route.split('/').zip(path.split('/'));
    if let Some((_, target)) = segments.find(|(pattern, _)| pattern.starts_with('{')) {
        names.retain(|name| *name != NAME);
        names.extend((target == "-" || target.eq_ignore_ascii_case("%2d")).then_some(NAME));
    }
    names
}

fn ensure_known(head: &Parts, known: &[&str]) -> Result<(), Problem> {
    let query = head.uri.query().unwrap_or_default();
    let given: Vec<(String, String)> = serde_urlencoded::from_str(query).map_err(invalid)?;

    match given.iter().find(|(name, _)| !known.contains(&name.as_str())) {
        None => Ok(()),
        Some((name, _)) => Err(invalid(format!(
            "this route has no such parameter, so nothing was done: parameter={name:.64} known={}",
            if known.is_empty() { "none".to_owned() } else { known.join(",") }
        ))),
    }
}
