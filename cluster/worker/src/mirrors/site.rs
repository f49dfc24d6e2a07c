//! What the connections of a site share: whom they accept, and the rate limit.

use crate::rate_limiter::RateLimiter;
use anyhow::anyhow;
use spline_rpc::mds as pb;
use spline_trust::{Policy, SitePeer, SitePin};
use spline_types::ByteSize;
use spline_types::lock::Mutex;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Semaphore;

/// Most usual rounds to a site at once. Each has some dozen MiB under way.
const ROUNDS_MAX: usize = 12;
/// The same for first copies, full comparisons and verifications, which may take hours.
const COPIES_MAX: usize = 4;
/// The other site takes only a few handshakes from one address at once.
const CONNECT_EVERY: Duration = Duration::from_millis(25);

/// Another cluster. Any change of its settings makes a new one.
pub(super) struct Site {
    pub(super) name: String,
    pub(super) addresses: Vec<String>,
    rate: u64,
    pub(super) rate_limiter: RateLimiter,
    pub(super) sending: Semaphore,
    pub(super) copying: Semaphore,
    pub(super) receiving: Semaphore,
    connecting: tokio::sync::Mutex<()>,
    known: Mutex<Known>,
}

struct Known {
    pin: SitePin,
    /// The newest policy that it has sent, for the next poll.
    told: Option<Policy>,
    /// Of the calls to it; empty if they succeed.
    problem: Option<String>,
    /// It was removed, or has other settings now.
    is_replaced: bool,
}

/// All sites of the cluster.
#[derive(Default)]
pub(super) struct Sites(Mutex<Vec<Arc<Site>>>);

impl Sites {
    pub(super) fn all(&self) -> Vec<Arc<Site>> {
        self.0.lock().clone()
    }

    pub(super) fn reports(&self) -> Vec<pb::SiteReport> {
        self.all().iter().map(|site| site.report()).collect()
    }

    /// Returns the site of each order.
    pub(super) fn follow<'a>(
        &self,
        orders: &'a [pb::SiteOrder],
    ) -> Vec<(Arc<Site>, &'a pb::SiteOrder)> {
        let mut all = self.0.lock();
        let mut before = std::mem::take(&mut *all);
        let mut follow = |order: &'a pb::SiteOrder| {
            let policy = Policy::decode(&order.policy).ok();
            let pin = SitePin { fingerprint: order.fingerprint.parse().ok()?, policy };
            let same = before.extract_if(.., |site| site.is_as_ordered(order, &pin)).next();
            let site = same.unwrap_or_else(|| Arc::new(Site::new(order, pin.clone())));
            site.known.lock().pin = pin;
            Some((site, order))
        };
        let sites = Vec::from_iter(orders.iter().filter_map(&mut follow));

        before.iter().for_each(|site| site.known.lock().is_replaced = true);
        all.extend(sites.iter().map(|(site, _)| Arc::clone(site)));
        sites
    }
}

impl Site {
    fn new(order: &pb::SiteOrder, pin: SitePin) -> Self {
        Self {
            name: order.name.clone(),
            addresses: order.addresses.clone(),
            rate: order.rate_bytes,
            rate_limiter: RateLimiter::new(ByteSize(order.rate_bytes)),
            sending: Semaphore::new(ROUNDS_MAX),
            copying: Semaphore::new(COPIES_MAX),
            // Twice, for attempts whose connections have broken unnoticed.
            receiving: Semaphore::new(2 * (ROUNDS_MAX + COPIES_MAX)),
            connecting: tokio::sync::Mutex::default(),
            known: Mutex::new(Known { pin, told: None, problem: None, is_replaced: false }),
        }
    }

    fn is_as_ordered(&self, order: &pb::SiteOrder, pin: &SitePin) -> bool {
        let known = &self.known.lock().pin;
        // An operator has named the authority again, so that the site is asked for its policy.
        let is_reset = known.policy.is_some() && pin.policy.is_none();
        (&self.name, &self.addresses, self.rate)
            == (&order.name, &order.addresses, order.rate_bytes)
            && known.fingerprint == pin.fingerprint
            && !is_reset
    }

    fn report(&self) -> pb::SiteReport {
        let known = self.known.lock();
        let revision = known.pin.policy.as_ref().map(|policy| policy.revision);
        let news = known.told.as_ref().filter(|told| Some(told.revision) > revision);
        pb::SiteReport {
            name: self.name.clone(),
            fingerprint: known.pin.fingerprint.to_string(),
            problem: known.problem.clone(),
            policy: news.map(Policy::encode).unwrap_or_default(),
        }
    }

    /// Waits until the next connection may begin.
    pub(super) async fn pace(&self) {
        let _turn = self.connecting.lock().await;
        tokio::time::sleep(CONNECT_EVERY).await;
    }

    pub(super) fn pin(&self) -> SitePin {
        self.known.lock().pin.clone()
    }

    /// Checks that a peer still speaks for this site.
    pub(super) fn accepts(&self, peer: &SitePeer) -> anyhow::Result<()> {
        let known = self.known.lock();
        anyhow::ensure!(!known.is_replaced, "the settings of site {} have changed", self.name);
        known.pin.accepts(peer).map_err(|why| anyhow!("the peer is not accepted: {why}"))
    }

    /// Takes the policy in a hello, if it has one.
    pub(super) fn learn(&self, hello: &pb::SiteHello) -> anyhow::Result<()> {
        if !hello.policy.is_empty() {
            self.known.lock().told = Some(Policy::decode(&hello.policy)?.for_sites());
        }
        Ok(())
    }

    /// Notes how the calls go. Returns whether that has changed.
    pub(super) fn note_problem(&self, problem: String) -> bool {
        self.known.lock().problem.replace(problem.clone()) != Some(problem)
    }
}
