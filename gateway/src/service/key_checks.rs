//! Tries the cluster's wrapping keys, so that the metadata server knows which ones this host lacks
//! before a guest needs them. No key is kept.

use futures_util::FutureExt;
use futures_util::future::join_all;
use spline_keys::{KeyDir, KeyId};
use spline_rpc::mds as pb;
use std::time::{Duration, Instant};
use tokio::task::JoinHandle;

/// Time between two checks. A key's command may call a service that counts its requests.
const PERIOD: Duration = Duration::from_mins(1);
/// The same while a key is missing, so that its warning ends soon after it was copied here.
const PERIOD_WHILE_MISSING: Duration = Duration::from_secs(5);
/// How long a heartbeat waits for a check. Files are read in far less.
const PATIENCE: Duration = Duration::from_millis(100);

/// The last check, and the one that runs.
pub(super) struct KeyChecks {
    dir: KeyDir,
    pub(super) last: Option<Check>,
    running: Option<JoinHandle<Check>>,
}

/// The result of one check.
pub(super) struct Check {
    /// The round in which it began.
    pub(super) round: u64,
    pub(super) keys: Vec<pb::KeyCheck>,
    ended: Instant,
}

impl KeyChecks {
    pub(super) const fn new(dir: KeyDir) -> Self {
        Self { dir, last: None, running: None }
    }

    /// Checks these keys if that is due. A key that hangs does not hold up the caller.
    pub(super) async fn advance(&mut self, round: u64, keys: &[pb::NamedKey]) {
        if self.running.is_none() && self.last.as_ref().is_none_or(|it| it.is_over(round, keys)) {
            self.running =
                Some(tokio::spawn(check(self.dir.clone(), round, keys.to_vec()).boxed()));
        }
        if let Some(running) = &mut self.running
            && let Ok(ended) = tokio::time::timeout(PATIENCE, running).await
        {
            (self.last, self.running) = (ended.ok(), None);
        }
    }
}

impl Check {
    fn is_over(&self, round: u64, keys: &[pb::NamedKey]) -> bool {
        let has_all = self.keys.iter().all(|it| it.error.is_empty());
        self.round != round
            || !self.keys.iter().map(|it| it.id).eq(keys.iter().map(|it| it.id))
            || self.ended.elapsed() >= if has_all { PERIOD } else { PERIOD_WHILE_MISSING }
    }
}

async fn check(dir: KeyDir, round: u64, keys: Vec<pb::NamedKey>) -> Check {
    let load = |key: pb::NamedKey| {
        let dir = &dir;
        async move {
            let error = match key.name.parse() {
                Ok(name) => dir.load_as(&name, KeyId(key.id)).await.err().map(|it| it.to_string()),
                Err(why) => Some(why),
            };
            pb::KeyCheck { id: key.id, error: error.unwrap_or_default() }
        }
    };
    let keys = join_all(keys.into_iter().map(load)).await;
    Check { round, keys, ended: Instant::now() }
}
