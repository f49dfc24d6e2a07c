//! Lets callers with the same rights share an answer, if they ask for that with
//! `Cache-Control: max-age`. So fifty consoles cost the metadata server as much as one.

use crate::guard::text;
use crate::metrics::Metrics;
use axum::Extension;
use axum::body::Bytes;
use axum::extract::{Request, State};
use axum::http::{HeaderMap, Method, StatusCode, header};
use axum::middleware::Next;
use axum::response::{IntoResponse, Response};
use spline_admin::tokens::Token;
use spline_types::lock::Mutex;
use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::sync::OnceCell;

/// The oldest answer that is shared, whatever a caller accepts: the time between a console's polls.
const AGE_MAX: Duration = Duration::from_secs(2);
/// Most answers, and most of their bytes. Further ones are not shared.
const ANSWERS_MAX: usize = 256;
const BYTES_MAX: usize = 8 << 20;

/// Role, tenant, prefix and address.
type Key = (String, String, String, String);

pub(crate) struct Cache {
    /// A cell is empty while the first caller waits for the metadata server.
    answers: Mutex<HashMap<Key, Arc<OnceCell<Answer>>>>,
    metrics: Metrics,
}

struct Answer {
    status: StatusCode,
    headers: HeaderMap,
    body: Bytes,
    made: Instant,
}

impl Cache {
    pub(crate) fn new(metrics: &Metrics) -> Self {
        Self { answers: Mutex::default(), metrics: metrics.clone() }
    }

    fn cell(&self, key: Key, max_age: Duration) -> Option<Arc<OnceCell<Answer>>> {
        let mut answers = self.answers.lock();
        answers.retain(|other, cell| match cell.get() {
            Some(answer) => answer.made.elapsed() < if *other == key { max_age } else { AGE_MAX },
            None => Arc::strong_count(cell) > 1,
        });

        let bytes: usize = answers.values().filter_map(|it| Some(it.get()?.body.len())).sum();
        let has_room = answers.len() < ANSWERS_MAX && bytes < BYTES_MAX;
        (has_room || answers.contains_key(&key))
            .then(|| Arc::clone(answers.entry(key).or_default()))
    }
}

pub(crate) async fn serve(
    State(cache): State<Arc<Cache>>,
    Extension(token): Extension<Token>,
    request: Request,
    next: Next,
) -> Response {
    if !request.method().is_safe() {
        let response = next.run(request).await;
        // Whoever has changed something sees that at once. A refused caller must not cost others.
        if !response.status().is_client_error() {
            cache.answers.lock().clear();
        }
        return response;
    }

    let key = (token.role, token.tenant, token.prefix, request.uri().to_string());
    let max_age = max_age(request.headers()).filter(|_| request.method() == Method::GET);
    let Some(cell) = max_age.and_then(|age| cache.cell(key, age)) else {
        return next.run(request).await;
    };

    let mut is_shared = true;
    let answer = cell.get_or_try_init(async || {
        is_shared = false;
        let (head, body) = next.run(request).await.into_parts();
        // That is about this caller's token, not about its rights.
        if head.status == StatusCode::UNAUTHORIZED {
            return Err(Response::from_parts(head, body));
        }
        let body = axum::body::to_bytes(body, usize::MAX).await.unwrap_or_default();
        Ok(Answer { status: head.status, headers: head.headers, body, made: Instant::now() })
    });

    match answer.await {
        Ok(Answer { status, headers, body, made }) => {
            cache.metrics.cache_hits.inc_by(is_shared.into());
            let age = [(header::AGE, made.elapsed().as_secs().to_string())];
            (*status, headers.clone(), age, body.clone()).into_response()
        }
        Err(response) => response,
    }
}

fn max_age(headers: &HeaderMap) -> Option<Duration> {
    let mut directives = text(headers, "cache-control")?.split(',');
    let seconds = directives.find_map(|it| it.trim().strip_prefix("max-age=")?.parse().ok())?;
    Some(Duration::from_secs(seconds).min(AGE_MAX)).filter(|age| !age.is_zero())
}
