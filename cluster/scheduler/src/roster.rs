//! Who has reported to this leader, and when: gateways, portals, file servers or workers.
//!
//! Soft state of one leadership; callers pass the time. Must never know: what a report contains.

use std::borrow::Borrow;
use std::collections::BTreeMap;
use std::time::{Duration, Instant};

/// The times and the limit of a roster.
#[derive(Clone, Copy, Debug)]
pub struct Terms {
    /// After this much silence a member is down.
    pub down_after: Duration,
    /// After this much silence a member may be forgotten.
    pub forgotten_after: Duration,
    /// Most members (`bounded`).
    pub members_max: usize,
}

/// The roster has [`Terms::members_max`] members.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Full;

#[derive(Debug)]
struct Member<R> {
    report: R,
    heard: Instant,
}

/// The last report of each member.
#[derive(Debug)]
pub struct Roster<K, R> {
    terms: Terms,
    started: Instant,
    members: BTreeMap<K, Member<R>>,
}

impl<K: Ord, R> Roster<K, R> {
    /// Knows of nobody yet.
    pub const fn new(terms: Terms, now: Instant) -> Self {
        Self { terms, started: now, members: BTreeMap::new() }
    }

    /// When the leadership began.
    pub const fn started(&self) -> Instant {
        self.started
    }

    /// Whether live members may not have found this leader yet.
    pub fn is_starting(&self, now: Instant) -> bool {
        now < self.started + self.terms.down_after
    }

    /// Takes a report, in place of the member's last one.
    ///
    /// # Errors
    /// If the member is new, and there is no room.
    pub fn hear(&mut self, key: K, report: R, now: Instant) -> Result<(), Full> {
        if !self.members.contains_key(&key) {
            self.forget_silent(now);
            if self.members.len() >= self.terms.members_max {
                return Err(Full);
            }
        }
        self.members.insert(key, Member { report, heard: now });
        Ok(())
    }

    /// Notes that a known member was heard, and returns its report for an update.
    pub fn hear_again(&mut self, key: &K, now: Instant) -> Option<&mut R> {
        let member = self.members.get_mut(key)?;
        member.heard = now;
        Some(&mut member.report)
    }

    /// Forgets the members that have been silent for [`Terms::forgotten_after`].
    pub fn forget_silent(&mut self, now: Instant) {
        self.members.retain(|_, member| now < member.heard + self.terms.forgotten_after);
    }

    /// Forgets a member.
    pub fn remove(&mut self, key: &K) {
        self.members.remove(key);
    }

    /// Does not count a time in which the leader stood still as anybody's silence.
    pub fn excuse(&mut self, stall: Duration) {
        self.started += stall;
        self.members.values_mut().for_each(|member| member.heard += stall);
    }

    /// When a member was last heard.
    pub fn heard(&self, key: &K) -> Option<Instant> {
        self.members.get(key).map(|member| member.heard)
    }

    /// The last report of a member, also if it is down.
    pub fn get<Q: Ord + ?Sized>(&self, key: &Q) -> Option<&R>
    where
        K: Borrow<Q>,
    {
        self.members.get(key).map(|member| &member.report)
    }

    /// As [`get`](Self::get), for a change.
    pub fn get_mut(&mut self, key: &K) -> Option<&mut R> {
        self.members.get_mut(key).map(|member| &mut member.report)
    }

    /// The last report of a member that is not down.
    pub fn get_live<Q: Ord + ?Sized>(&self, key: &Q, now: Instant) -> Option<&R>
    where
        K: Borrow<Q>,
    {
        let member = self.members.get(key)?;
        (now < member.heard + self.terms.down_after).then_some(&member.report)
    }

    /// All members, by their keys.
    pub fn all(&self) -> impl Iterator<Item = (&K, &R)> {
        self.members.iter().map(|(key, member)| (key, &member.report))
    }

    /// The reports of the members that are not down.
    pub fn live(&self, now: Instant) -> impl Iterator<Item = &R> {
        self.heard_within(self.terms.down_after, now)
    }

    /// The reports of the members that were heard within `silence`.
    pub fn heard_within(&self, silence: Duration, now: Instant) -> impl Iterator<Item = &R> {
        self.members.values().filter(move |it| now < it.heard + silence).map(|it| &it.report)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    #[test]
    fn a_silent_member_is_down_and_later_makes_room() {
        let start = Instant::now();
        let terms = Terms { down_after: SECOND, forgotten_after: 10 * SECOND, members_max: 1 };
        let mut roster = Roster::new(terms, start);
        assert_eq!(roster.hear("a", 1, start), Ok(()));
        assert_eq!(roster.get_live(&"a", start), Some(&1));

        let later = start + SECOND;
        assert_eq!((roster.get_live(&"a", later), roster.get(&"a")), (None, Some(&1)));
        assert_eq!(roster.hear("b", 2, later), Err(Full));
        roster.excuse(SECOND);
        assert!(roster.is_starting(later) && roster.live(later).eq([&1]));

        assert_eq!(roster.hear("b", 2, later + 10 * SECOND), Ok(()));
        assert_eq!(roster.get(&"a"), None);
    }
}
