//! Requests to a provider, with limits on their time and size.

use crate::{Error, safe_url};
use futures_util::future::BoxFuture;
use oauth2::{AsyncHttpClient, HttpRequest, HttpResponse};
use reqwest::{Client, Request, redirect};
use serde::de::DeserializeOwned;
use std::time::Duration;

/// Longest request. A login makes three within one call to the metadata server.
const REQUEST_LIMIT: Duration = Duration::from_secs(8);
/// Most bytes of an answer. A set of keys has some thousand.
const ANSWER_BYTES_MAX: usize = 256 << 10;

pub(crate) struct Http(Client);

impl Http {
    /// A client for the provider with this URL.
    pub(crate) fn to(issuer: &str) -> Result<Self, Error> {
        let builder = Client::builder()
            .user_agent("spline")
            .redirect(redirect::Policy::none())
            .timeout(REQUEST_LIMIT);
        // Without TLS the host needs no CAs, and the provider is on loopback.
        let builder = match safe_url(issuer)?.scheme() {
            "https" => builder,
            _ => builder.tls_certs_only([]).no_proxy(),
        };
        builder.build().map(Self).map_err(failed)
    }

    pub(crate) async fn get<T: DeserializeOwned>(&self, url: &str) -> Result<T, Error> {
        let answer = self.send(Request::new(reqwest::Method::GET, safe_url(url)?)).await?;
        if !answer.status().is_success() {
            return Err(Error::Provider(format!("status={} url={url:.200}", answer.status())));
        }
        serde_json::from_slice(answer.body())
            .map_err(|_| Error::Provider(format!("this is not what it should be: url={url:.200}")))
    }

    async fn send(&self, request: Request) -> Result<HttpResponse, Error> {
        let mut response = self.0.execute(request).await.map_err(failed)?;
        let mut answer = HttpResponse::default();
        *answer.status_mut() = response.status();
        *answer.headers_mut() = response.headers().clone();

        while let Some(piece) = response.chunk().await.map_err(failed)? {
            if answer.body().len() + piece.len() > ANSWER_BYTES_MAX {
                return Err(Error::Provider("its answer is too long".into()));
            }
            answer.body_mut().extend(piece);
        }
        Ok(answer)
    }
}

impl<'a> AsyncHttpClient<'a> for Http {
    type Error = Error;
    type Future = BoxFuture<'a, Result<HttpResponse, Error>>;

    fn call(&'a self, request: HttpRequest) -> Self::Future {
        Box::pin(async move { self.send(request.try_into().map_err(failed)?).await })
    }
}

/// reqwest has the reason in the last of its causes.
fn failed(error: reqwest::Error) -> Error {
    let causes = std::iter::successors(std::error::Error::source(&error), |it| it.source());
    let reason = causes.last().map(|it| format!(": {it}")).unwrap_or_default();
    Error::Provider(format!("{error}{reason}"))
}
