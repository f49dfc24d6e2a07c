//! Finds a request's token, and whether it is valid.
//!
//! The metadata server checks the token again with each call. This check only keeps strangers away
//! from it, and from the answers in the [cache](crate::cache). One call checks all tokens in use,
//! so many browsers cost no more than one.

use crate::guard::{Site, text};
use crate::problem::{Code, Problem};
use crate::server::Ends;
use axum::extract::{Request, State};
use axum::http::request::Parts;
use axum::middleware::Next;
use axum::response::Response;
use spline_admin::MdsClient;
use spline_admin::tokens::Token;
use spline_trust::{ApiToken, RateLimit, TokenHash};
use spline_types::lock::Mutex;
use std::collections::HashMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

/// How long a check counts, and so how long a removed token may still get cached answers.
const VALID_FOR: Duration = Duration::from_secs(2);
/// A token that was not used for so long is forgotten. It is the time of a login.
const KEPT_FOR: Duration = Duration::from_hours(12);
/// After so long without a check's answer, the last check counts for what explains an outage.
pub(crate) const OUTAGE_AFTER: Duration = Duration::from_secs(2);
/// Most tokens that are remembered: as many as one call checks.
const KNOWN_MAX: usize = 2000;
/// Attempts a second with tokens that are not known, from one address and from all.
const ATTEMPTS_PER_SECOND: [u32; 2] = [20, 200];
/// Most addresses whose attempts are counted. Then the counts begin anew.
const ADDRESSES_MAX: usize = 4096;

pub(crate) struct Identities {
    /// Has the rights of this process, which are those of any user of the host. For a client it
    /// must make only the calls of [`require_even_in_outage`].
    pub(crate) mds: MdsClient,
    known: Mutex<HashMap<TokenHash, Known>>,
    /// Held during a check of all. Has the last failure, which those who have waited share.
    checking: tokio::sync::Mutex<Option<(Instant, Problem)>>,
    attempts: Mutex<(HashMap<IpAddr, RateLimit>, RateLimit)>,
}

struct Known {
    token: Token,
    checked: Instant,
    used: Instant,
}

impl Identities {
    pub(crate) fn new(mds: MdsClient) -> Self {
        let attempts = Mutex::new((HashMap::new(), RateLimit::per_second(ATTEMPTS_PER_SECOND[1])));
        Self { mds, known: Mutex::default(), checking: Default::default(), attempts }
    }

    /// What is stored of a token.
    pub(crate) async fn identify(&self, secret: &ApiToken, from: Ends) -> Result<Token, Problem> {
        let (hash, begun) = (secret.hash(), Instant::now());
        let is_fresh = || {
            let mut known = self.known.lock();
            let known = known.get_mut(&hash)?;
            known.used = begun;
            Some(begun.saturating_duration_since(known.checked) < VALID_FOR)
        };

        match is_fresh() {
            Some(true) => {}
            Some(false) => {
                let mut failure = self.checking.lock().await;
                if let Some((_, problem)) = failure.as_ref().filter(|(at, _)| *at > begun) {
                    return Err(problem.clone());
                }
                if is_fresh() == Some(false) {
                    let checked = self.check(self.in_use()).await;
                    checked.inspect_err(|why| *failure = Some((Instant::now(), why.clone())))?;
                }
            }
            None => {
                self.admit_attempt(from)?;
                self.check(vec![hash]).await?;
            }
        }

        self.known.lock().get(&hash).map(|known| known.token.clone()).ok_or_else(|| {
            Code::Unauthenticated.because("the token is unknown, removed or has expired")
        })
    }

    /// As [`Self::identify`]. But without a metadata leader, a token is what it last was.
    pub(crate) async fn identify_even_in_outage(
        &self,
        secret: &ApiToken,
        from: Ends,
    ) -> Result<Token, Problem> {
        let last = || {
            let known = self.known.lock();
            let known = known.get(&secret.hash()).filter(|it| it.checked.elapsed() < KEPT_FOR)?;
            let now_ms = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default().as_millis();
            let has_expired = known.token.expires_unix_ms.is_some_and(|ms| u128::from(ms) < now_ms);
            (!has_expired).then(|| known.token.clone())
        };

        let mut checked = std::pin::pin!(self.identify(secret, from));
        let checked = match tokio::time::timeout(OUTAGE_AFTER, &mut checked).await {
            Ok(checked) => checked,
            Err(_) if let Some(token) = last() => return Ok(token),
            Err(_) => checked.await,
        };
        checked
            .or_else(|problem| last().filter(|_| problem.code == Code::Unavailable).ok_or(problem))
    }

    /// Counts an attempt with a secret that may be guessed.
    pub(crate) fn admit_attempt(&self, from: Ends) -> Result<(), Problem> {
        let (mut attempts, now) = (self.attempts.lock(), Instant::now());
        let (by_address, all) = &mut *attempts;
        if by_address.len() >= ADDRESSES_MAX {
            by_address.clear();
        }

        let own = by_address.entry(from.client);
        let own = own.or_insert_with(|| RateLimit::per_second(ATTEMPTS_PER_SECOND[0]));
        if own.admit(now) && all.admit(now) {
            return Ok(());
        }
        Err(Code::TooManyAttempts.because("too many attempts to log in, wait a second"))
    }

    pub(crate) fn forget(&self, secret: &ApiToken) {
        self.known.lock().remove(&secret.hash());
    }

    fn in_use(&self) -> Vec<TokenHash> {
        let mut known = self.known.lock();
        known.retain(|_, known| known.used.elapsed() < KEPT_FOR);
        known.keys().copied().collect()
    }

    async fn check(&self, hashes: Vec<TokenHash>) -> Result<(), Problem> {
        let checked = Instant::now();
        let mut valid = HashMap::<_, _>::from_iter(self.mds.check_tokens(&hashes).await?);

        let mut known = self.known.lock();
        for hash in hashes {
            let used = known.remove(&hash).map_or(checked, |old| old.used);
            if let Some(token) = valid.remove(&hash) {
                let oldest = || known.iter().min_by_key(|(_, it)| it.used).map(|(hash, _)| *hash);
                if let Some(oldest) = (known.len() >= KNOWN_MAX).then(oldest).flatten() {
                    known.remove(&oldest);
                }
                known.insert(hash, Known { token, checked, used });
            }
        }
        Ok(())
    }
}

/// Browsers share cookies among the ports of a host, and each may be a tunnel to another cluster.
pub(crate) fn cookie_name(site: Site) -> String {
    format!("spline-{}", site.port)
}

/// The value of a cookie.
pub(crate) fn cookie_in<'a>(request: &'a Parts, name: &str) -> Option<&'a str> {
    // Browsers also send the cookies of other programs on the host, which need not be ASCII.
    let lines = request.headers.get_all("cookie").into_iter();
    let pairs = lines.flat_map(|line| line.as_bytes().split(|byte| *byte == b';'));
    let mut texts = pairs.filter_map(|pair| str::from_utf8(pair).ok());
    texts.find_map(|pair| pair.trim().strip_prefix(name)?.strip_prefix('='))
}

/// The token in the header `Authorization`, or else in the console's cookie.
pub(crate) fn secret_in(request: &Parts) -> Result<ApiToken, Problem> {
    // Another scheme is meant for a proxy that asks for a password.
    let bearer = text(&request.headers, "authorization").and_then(|value| {
        let (scheme, token) = value.split_once(' ').unwrap_or((value, ""));
        scheme.eq_ignore_ascii_case("bearer").then_some(token)
    });
    let cookie = || cookie_in(request, &cookie_name(*request.extensions.get()?));

    let none = "send a token from `spline token add` as: Authorization: Bearer TOKEN";
    let secret = bearer.or_else(cookie).ok_or(none.to_owned()).and_then(str::parse);
    secret.map_err(|why| Code::Unauthenticated.because(why))
}

/// Gives a request a client with the rights of its token, and what is stored of that.
pub(crate) async fn require(
    State(identities): State<Arc<Identities>>,
    axum::Extension(ends): axum::Extension<Ends>,
    request: Request,
    next: Next,
) -> Result<Response, Problem> {
    let (mut head, body) = request.into_parts();
    let secret = secret_in(&head)?;
    let token = identities.identify(&secret, ends).await?;

    head.extensions.insert(token);
    head.extensions.insert(identities.mds.with_token(secret));
    Ok(next.run(Request::from_parts(head, body)).await)
}

/// For the routes that need no metadata leader. Without one, no server can check a token, so a
/// request gets the client of this process, if its token may see the whole cluster.
pub(crate) async fn require_even_in_outage(
    State(identities): State<Arc<Identities>>,
    axum::Extension(ends): axum::Extension<Ends>,
    request: Request,
    next: Next,
) -> Result<Response, Problem> {
    let (mut head, body) = request.into_parts();
    let token = identities.identify_even_in_outage(&secret_in(&head)?, ends).await?;
    if !token.prefix.is_empty() || !token.tenant.is_empty() {
        let why = "this is about the whole cluster, use a token without a prefix";
        return Err(Code::Forbidden.because(why));
    }

    head.extensions.insert(token);
    head.extensions.insert(identities.mds.clone());
    Ok(next.run(Request::from_parts(head, body)).await)
}
