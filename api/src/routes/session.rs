//! Logs a browser in and out. Its token lies in a cookie that no script can read.

use super::Reply;
use crate::extractors::Json;
use crate::guard::Site;
use crate::identity::{Identities, cookie_name, secret_in};
use crate::problem::{Code, Problem, invalid};
use crate::server::Ends;
use axum::Extension;
use axum::http::StatusCode;
use axum::http::header::SET_COOKIE;
use axum::http::request::Parts;
use axum::response::IntoResponse;
use serde::{Deserialize, Serialize};
use spline_admin::tokens::{NewToken, Token};
use spline_trust::ApiToken;
use std::sync::Arc;
use utoipa::ToSchema;
use utoipa_axum::router::OpenApiRouter;
use utoipa_axum::routes;

/// How long a browser keeps the cookie: as long as a login lasts.
const COOKIE_SECONDS: u32 = 12 * 3600;

pub(super) fn routes() -> OpenApiRouter {
    OpenApiRouter::new().routes(routes!(get_session, log_in, log_out))
}

#[derive(Serialize, ToSchema)]
struct Login {
    /// `null` if the request has no valid token.
    token: Option<Token>,
}

/// One of the two.
#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
struct Credentials {
    /// From `spline token add`.
    token: Option<String>,
    /// From a link of `spline console`. It works once.
    code: Option<String>,
}

/// Show the caller's own token
#[utoipa::path(get, path = "/session", responses((status = 200, description = "OK", body = Login)))]
async fn get_session(
    Extension(identities): Extension<Arc<Identities>>,
    Extension(ends): Extension<Ends>,
    request: Parts,
) -> Reply<Login> {
    let identified = async { identities.identify(&secret_in(&request)?, ends).await };
    match identified.await {
        Err(problem) if problem.code != Code::Unauthenticated => Err(problem),
        token => Ok(Json(Login { token: token.ok() })),
    }
}

/// Log a browser in, by a cookie
#[utoipa::path(post, path = "/session", request_body = Credentials,
    responses((status = 200, description = "OK", body = Login)))]
async fn log_in(
    Extension(identities): Extension<Arc<Identities>>,
    Extension(ends): Extension<Ends>,
    Extension(site): Extension<Site>,
    Json(credentials): Json<Credentials>,
) -> Result<impl IntoResponse, Problem> {
    let read =
        |text: String| text.parse::<ApiToken>().map_err(|it| Code::Unauthenticated.because(it));
    let NewToken { token, secret } = match (credentials.token, credentials.code) {
        (Some(text), None) => {
            let secret = read(text)?;
            NewToken { token: identities.identify(&secret, ends).await?, secret }
        }
        (None, Some(code)) => {
            identities.admit_attempt(ends)?;
            match identities.mds.redeem(&read(code)?).await.map_err(Problem::from) {
                Err(Problem { code: Code::Forbidden, detail, .. }) => {
                    return Err(Code::Unauthenticated.because(detail));
                }
                login => login?,
            }
        }
        _ => return Err(invalid("send either token or code")),
    };

    let cookie = cookie(site, &secret.reveal(), COOKIE_SECONDS);
    Ok(([(SET_COOKIE, cookie)], Json(Login { token: Some(token) })))
}

/// Log a browser out. A token from `spline token add` stays valid
#[utoipa::path(delete, path = "/session", responses((status = 204, description = "Done")))]
async fn log_out(
    Extension(identities): Extension<Arc<Identities>>,
    Extension(ends): Extension<Ends>,
    Extension(site): Extension<Site>,
    request: Parts,
) -> impl IntoResponse {
    let ended = async {
        if let Ok(secret) = secret_in(&request) {
            identities.admit_attempt(ends)?;
            identities.mds.log_out(&secret).await?;
            identities.forget(&secret);
        }
        Ok::<_, Problem>(StatusCode::NO_CONTENT)
    };
    // The browser forgets its token even if the cluster does not answer.
    ([(SET_COOKIE, cookie(site, "", 0))], ended.await)
}

fn cookie(site: Site, value: &str, seconds: u32) -> String {
    let (name, secure) = (cookie_name(site), if site.is_secure { "; Secure" } else { "" });
    format!("{name}={value}; Max-Age={seconds}; HttpOnly; SameSite=Strict{secure}")
}
