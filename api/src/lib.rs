//! The HTTP API and the web console: a client of the metadata servers, without state of its own.
//!
//! Knows: HTTP, browsers, and `spline_admin`. Must never know: who may do what. It passes each
//! caller's token on, and the metadata server decides.
//!
//! A request passes `server` (connections and their limits) → `guard` (is it meant for this server,
//! and from its own pages?) → `identity` (whose token?) → `unread_parts` → `cache` → `routes`.
//! `console` serves the pages, which use only the API.

mod cache;
mod config;
mod console;
mod description;
mod extractors;
mod guard;
mod identity;
mod metrics;
mod problem;
mod routes;
mod server;
mod tls;
mod unread_parts;

pub use config::Config;

use anyhow::Context;
use axum::middleware::from_fn_with_state;
use axum::{Extension, Router};
use prometheus_client::registry::Registry;
use spline_admin::MdsClient;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;
use tokio::net::TcpListener;
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;

/// How long a shutdown waits for requests in progress.
const DRAIN_LIMIT: Duration = Duration::from_secs(3);

/// A running server.
pub struct Api {
    url: String,
    stop: CancellationToken,
    serving: JoinHandle<()>,
}

impl Api {
    /// Returns when the server listens. The metadata servers need not run.
    ///
    /// # Errors
    /// If the address or the certificate can not be used.
    pub fn start(
        config: Config,
        registry: &mut Registry,
    ) -> Pin<Box<dyn Future<Output = anyhow::Result<Self>> + '_>> {
        // An `async fn` is compiled in each crate that awaits it.
        Box::pin(Self::open(config, registry))
    }

    async fn open(config: Config, registry: &mut Registry) -> anyhow::Result<Self> {
        let tls = tls::acceptor(&config)?;
        let listener = TcpListener::bind(config.listen)
            .await
            .with_context(|| format!("can not listen for HTTP: listen={}", config.listen))?;
        let url = Config { listen: listener.local_addr()?, ..config.clone() }.url();

        let metrics = metrics::Metrics::new(registry);
        let (router, stop) = (router(&config, &metrics), CancellationToken::new());
        let serving = tokio::spawn(server::serve(listener, tls, router, metrics, stop.clone()));
        Ok(Self { url, stop, serving })
    }

    /// Where browsers find it.
    pub fn url(&self) -> &str {
        &self.url
    }

    /// Answers the requests in progress, within a time limit.
    pub async fn shutdown(mut self) {
        self.stop.cancel();
        if tokio::time::timeout(DRAIN_LIMIT, &mut self.serving).await.is_err() {
            self.serving.abort();
        }
    }
}

fn description_of_all_routes() -> String {
    let with_token =
        routes::guarded().into_openapi().merge_from(routes::leaderless().into_openapi());
    description::of(routes::open().get_openapi(), &with_token)
}

fn router(config: &Config, metrics: &metrics::Metrics) -> Router {
    let identities = Arc::new(identity::Identities::new(MdsClient::new(config.mds.clone())));
    let (open, guarded, leaderless) = (routes::open(), routes::guarded(), routes::leaderless());
    let description = description_of_all_routes();
    let parsed: Arc<serde_json::Value> =
        Arc::new(serde_json::from_str(&description).expect("the description is JSON"));
    let refuse_unread = || from_fn_with_state(Arc::clone(&parsed), unread_parts::refuse);
    let description = console::asset("application/json", description.into());

    let cache = Arc::new(cache::Cache::new(metrics));
    let cached = |routes: Router| {
        let shared = from_fn_with_state(Arc::clone(&cache), cache::serve);
        routes.route_layer(shared).route_layer(refuse_unread())
    };
    let last_check = from_fn_with_state(Arc::clone(&identities), identity::require_even_in_outage);

    cached(guarded.into())
        .route_layer(from_fn_with_state(Arc::clone(&identities), identity::require))
        .merge(cached(leaderless.into()).route_layer(last_check))
        .merge(Router::from(open).route_layer(refuse_unread()).layer(Extension(identities)))
        .route("/openapi.json", description)
        .merge(console::pages())
        .layer(from_fn_with_state(Arc::new(guard::Guard::new(config, metrics)), guard::check))
}
