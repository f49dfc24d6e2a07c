//! A login by OpenID Connect: the authorization code flow with PKCE. `oauth2` makes its requests,
//! and `jsonwebtoken` verifies the ID token.
//!
//! Called by the metadata server. Keeps nothing between the two steps of a login: state and nonce
//! follow from the verifier, which only the browser has. Must never know: roles, tokens of the API.

mod http;
mod id_token;

pub use id_token::Person;

use base64::Engine;
use base64::prelude::BASE64_URL_SAFE_NO_PAD;
use futures_util::future::BoxFuture;
use http::Http;
use oauth2::basic::{
    BasicErrorResponse, BasicRevocationErrorResponse, BasicTokenIntrospectionResponse,
    BasicTokenType,
};
use oauth2::{
    AuthType, AuthUrl, AuthorizationCode, ClientId, ClientSecret, CsrfToken, EndpointNotSet,
    EndpointSet, ExtraTokenFields, PkceCodeChallenge, PkceCodeVerifier, RedirectUrl,
    RequestTokenError, Scope, StandardRevocableToken, StandardTokenResponse, TokenUrl,
};
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};
use url::Url;

/// Why there is no login.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// A setting can not be right.
    #[error("{0}")]
    Setting(String),
    /// The provider does not answer as it should.
    #[error("the login provider does not work: {0}")]
    Provider(String),
    /// The person has not proven who they are.
    #[error("the login is refused: {0}")]
    Refused(String),
}

/// How a provider knows the console.
#[derive(Clone)]
pub struct Registration {
    /// The provider's URL.
    pub issuer: String,
    /// The audience of its ID tokens.
    pub client_id: String,
    /// Empty for a public client.
    pub client_secret: String,
    /// Where it sends the browser back.
    pub redirect_url: String,
    /// What is asked for besides `openid`.
    pub scopes: Vec<String>,
    /// The claim that lists a person's groups.
    pub groups_claim: String,
}

/// What the browser brings back from the provider.
pub struct Callback<'a> {
    /// As it was given to [`Registration::login_url`].
    pub verifier: &'a str,
    /// From the provider's redirect.
    pub state: &'a str,
    /// Likewise.
    pub code: &'a str,
}

/// What a provider publishes of itself.
#[derive(Deserialize)]
struct Discovery {
    issuer: String,
    authorization_endpoint: String,
    token_endpoint: String,
    jwks_uri: String,
    #[serde(default)]
    token_endpoint_auth_methods_supported: Vec<String>,
}

#[derive(Debug, Serialize, Deserialize)]
struct IdTokenField {
    id_token: String,
}

impl ExtraTokenFields for IdTokenField {}

type Client<Auth, Token> = oauth2::Client<
    BasicErrorResponse,
    StandardTokenResponse<IdTokenField, BasicTokenType>,
    BasicTokenIntrospectionResponse,
    StandardRevocableToken,
    BasicRevocationErrorResponse,
    Auth,
    EndpointNotSet,
    EndpointNotSet,
    EndpointNotSet,
    Token,
>;

impl Registration {
    /// Returns where a browser must go to log in. That also shows that the provider answers.
    ///
    /// # Errors
    /// `Setting`; `Provider`.
    pub fn login_url<'a>(&'a self, verifier: &'a str) -> BoxFuture<'a, Result<String, Error>> {
        Box::pin(async move {
            let client = self.client(&self.discover(&Http::to(&self.issuer)?).await?)?;
            let scopes = ["openid".to_owned()].into_iter().chain(self.scopes.clone());
            let (url, _) = client
                .authorize_url(|| CsrfToken::new(derived("state", verifier)))
                .add_scopes(scopes.map(Scope::new))
                .add_extra_param("nonce", derived("nonce", verifier))
                .set_pkce_challenge(PkceCodeChallenge::from_code_verifier_sha256(&pkce(verifier)))
                .url();
            Ok(url.into())
        })
    }

    /// Trades the provider's code for the person who has logged in.
    ///
    /// # Errors
    /// Any.
    pub fn identify<'a>(&'a self, callback: Callback<'a>) -> BoxFuture<'a, Result<Person, Error>> {
        Box::pin(async move {
            let Callback { verifier, state, code } = callback;
            if state != derived("state", verifier) {
                return Err(Error::Refused("this browser has not begun it, log in again".into()));
            }

            let http = Http::to(&self.issuer)?;
            let discovery = self.discover(&http).await?;
            let client = self.client(&discovery)?;
            let exchange = client
                .exchange_code(AuthorizationCode::new(code.to_owned()))
                .set_pkce_verifier(pkce(verifier));
            let tokens = exchange.request_async(&http).await.map_err(|error| match error {
                RequestTokenError::ServerResponse(said) => {
                    Error::Refused(format!("the provider says {:.200}", said.to_string()))
                }
                RequestTokenError::Request(error) => error,
                _ => Error::Provider("its answer has no ID token".into()),
            })?;

            let keys = http.get(&discovery.jwks_uri).await?;
            let nonce = derived("nonce", verifier);
            id_token::verify(&tokens.extra_fields().id_token, &keys, self, &nonce)
        })
    }

    async fn discover(&self, http: &Http) -> Result<Discovery, Error> {
        let url = format!("{}/.well-known/openid-configuration", self.issuer.trim_end_matches('/'));
        let discovery: Discovery = http.get(&url).await?;
        if discovery.issuer != self.issuer {
            return Err(Error::Setting(format!(
                "the provider has another URL, give that as the issuer: issuer={:.200}",
                discovery.issuer
            )));
        }
        Ok(discovery)
    }

    fn client(&self, discovery: &Discovery) -> Result<Client<EndpointSet, EndpointSet>, Error> {
        // The provider compares the text, so it must stay as it was given.
        let redirect = safe_url(&self.redirect_url).and_then(|_| {
            let url = RedirectUrl::new(self.redirect_url.clone());
            url.map_err(|error| Error::Setting(error.to_string()))
        });
        let client =
            Client::<EndpointNotSet, EndpointNotSet>::new(ClientId::new(self.client_id.clone()))
                .set_auth_uri(AuthUrl::from_url(safe_url(&discovery.authorization_endpoint)?))
                .set_token_uri(TokenUrl::from_url(safe_url(&discovery.token_endpoint)?))
                .set_redirect_uri(redirect?);
        if self.client_secret.is_empty() {
            return Ok(client);
        }

        let methods = &discovery.token_endpoint_auth_methods_supported;
        let takes_basic =
            methods.is_empty() || methods.iter().any(|it| it == "client_secret_basic");
        Ok(client
            .set_client_secret(ClientSecret::new(self.client_secret.clone()))
            .set_auth_type(if takes_basic { AuthType::BasicAuth } else { AuthType::RequestBody }))
    }
}

/// A value that only who has the verifier can make, and that does not give the verifier away.
fn derived(purpose: &str, verifier: &str) -> String {
    BASE64_URL_SAFE_NO_PAD.encode(Sha256::digest(format!("{purpose}:{verifier}")))
}

fn pkce(verifier: &str) -> PkceCodeVerifier {
    PkceCodeVerifier::new(derived("pkce", verifier))
}

/// Refuses a URL over which codes and keys could be read or changed on their way.
fn safe_url(text: &str) -> Result<Url, Error> {
    let is_safe = |url: &Url| match (url.scheme(), url.host()) {
        ("https", Some(_)) | ("http", Some(url::Host::Domain("localhost"))) => true,
        ("http", Some(url::Host::Ipv4(address))) => address.is_loopback(),
        ("http", Some(url::Host::Ipv6(address))) => address.is_loopback(),
        _ => false,
    };
    Url::parse(text).ok().filter(is_safe).ok_or_else(|| {
        Error::Setting(format!(
            "a URL must begin with https://, except on loopback: url={text:.200}"
        ))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn plain_http_is_only_for_loopback() {
        for url in ["https://id.example.com/a", "http://localhost:1", "http://[::1]/"] {
            assert!(safe_url(url).is_ok(), "{url}");
        }
        for url in ["http://id.example.com", "http://127.0.0.1.example.com", "javascript:a", "a"] {
            assert!(safe_url(url).is_err(), "{url}");
        }
    }
}
