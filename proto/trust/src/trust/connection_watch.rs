//! Judges open connections again, and ends those that policy or credentials no longer allow.

use crate::connection_rules::{Basis, PolicyView, Verdict};
use crate::stream_canceller::{End, KillSwitch};
use crate::{Stream, Trust};
use std::hash::{BuildHasher, RandomState};
use std::net::SocketAddr;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant, SystemTime};

/// Outdated connections end within this time, so that a replica does not lose all its peers at
/// once. An old key counts far longer.
const SPREAD_MILLIS: u64 = 4000;
/// None ends before this time: the call that brought the news is answered, and the other processes
/// have heard it too.
const GRACE: Duration = Duration::from_secs(1);

/// An open connection.
#[derive(Debug)]
pub(super) struct WatchedConnection {
    switch: Weak<KillSwitch>,
    address: SocketAddr,
    basis: Basis,
    ends: Option<Instant>,
}

impl Trust {
    /// Watches a new connection. It is judged at once, because the policy may have changed during
    /// its handshake.
    pub(crate) fn watch(&self, stream: &Stream, basis: Basis) {
        self.0.record.handshakes.inc_by(stream.is_tls().into());
        let mut one = WatchedConnection {
            switch: Arc::downgrade(&stream.switch),
            address: stream.peer().address,
            basis,
            ends: None,
        };
        let mut all = self.0.watched.lock();
        if all.len() == all.capacity() {
            all.retain(|other| other.switch.strong_count() > 0);
        }
        if self.keeps(&mut one, &self.view(), Instant::now(), SystemTime::now()) {
            all.push(one);
        }
    }

    pub(crate) fn review(&self, now: Instant, date: SystemTime) {
        let mut all = self.0.watched.lock();
        let view = self.view();
        all.retain_mut(|one| self.keeps(one, &view, now, date));
    }

    /// Ends the connection if it is due. Returns whether it goes on.
    fn keeps(
        &self,
        one: &mut WatchedConnection,
        view: &PolicyView,
        now: Instant,
        date: SystemTime,
    ) -> bool {
        let Some(switch) = one.switch.upgrade() else { return false };
        match view.judge(&one.basis, one.address, date) {
            Verdict::Keep => one.ends = None,
            Verdict::Renew => {
                let millis = RandomState::new().hash_one(one.address) % SPREAD_MILLIS;
                let delay = GRACE + Duration::from_millis(millis);
                if *one.ends.get_or_insert(now + delay) <= now {
                    switch.turn_off(End::Outdated);
                    return false;
                }
            }
            Verdict::Cut(refusal) => {
                self.refuse(refusal, one.address);
                switch.turn_off(End::Refused(refusal));
                return false;
            }
        }
        self.note(&one.basis, one.address.ip(), now);
        true
    }
}
