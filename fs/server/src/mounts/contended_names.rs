//! Lets mounts take turns at a name that they race to create. Pure.
//!
//! For an open with `O_CREAT`, Linux looks the name up, and creates it if it is missing. If another
//! mount makes it in between, the create may get `Stale`, and Linux tries again, but only once. So
//! for a while after such a race, the loser has the name to itself when it finds the name missing.
//! A `stat` makes the same lookup, so the lookups of other mounts neither take nor await a turn.

use spline_files::{Link, MountId};
use spline_process::clock::Moment;
use std::collections::{BTreeMap, HashMap};
use std::time::Duration;

/// How long a mount takes turns after it has lost a race.
const CONTENTION: Duration = Duration::from_secs(5);
/// Longest wait for the create that follows a lookup. After a `stat` none comes.
const TURN: Duration = Duration::from_secs(1);
const NAMES_MAX: usize = 4096;

#[derive(Clone, Copy)]
struct Reservation {
    mount: MountId,
    until: Moment,
}

#[derive(Default)]
struct Contention {
    /// The mounts that have lost a race, and until when they take turns.
    losers: BTreeMap<MountId, Moment>,
    turn: Option<Reservation>,
    /// The first mount that has had to wait for this turn.
    next: Option<MountId>,
}

impl Contention {
    fn end_turn(&mut self, now: Moment) {
        self.turn = self.next.take().map(|mount| Reservation { mount, until: now + TURN });
    }
}

#[derive(Default)]
pub(crate) struct ContendedNames {
    all: HashMap<Link, Contention>,
    has_passed_turn: bool,
}

impl ContendedNames {
    pub(crate) fn note_race(&mut self, link: &Link, loser: MountId, now: Moment) {
        if self.all.len() < NAMES_MAX || self.all.contains_key(link) {
            self.all.entry(link.clone()).or_default().losers.insert(loser, now + CONTENTION);
        }
    }

    /// Whether a mount's lookups of a name take turns.
    pub(crate) fn has_lost(&self, link: &Link, mount: MountId) -> bool {
        self.all.get(link).is_some_and(|name| name.losers.contains_key(&mount))
    }

    /// Whether a mount must wait before it makes a name, or a loser before it looks the name up.
    pub(crate) fn must_wait(&mut self, link: &Link, mount: MountId, now: Moment) -> bool {
        let Some(name) = self.all.get_mut(link) else { return false };
        if name.turn.is_some_and(|turn| turn.until <= now) {
            name.end_turn(now);
        }

        let waits = name.turn.is_some_and(|turn| turn.mount != mount);
        if waits {
            name.next = name.next.or(Some(mount));
        }
        waits
    }

    /// After a loser has found nothing. A turn for which another mount waits is not renewed.
    pub(crate) fn begin_turn(&mut self, link: &Link, mount: MountId, now: Moment) {
        if let Some(name) = self.all.get_mut(link).filter(|name| name.next.is_none()) {
            name.turn = Some(Reservation { mount, until: now + TURN });
        }
    }

    /// After any other lookup of a loser, and after an attempt to make the name.
    pub(crate) fn end_turn(&mut self, link: &Link, now: Moment) {
        if let Some(name) = self.all.get_mut(link) {
            self.has_passed_turn |= name.next.is_some();
            name.end_turn(now);
        }
    }

    /// Whether a request has passed a turn to a waiting mount since the last call.
    pub(crate) fn take_passed_turn(&mut self) -> bool {
        std::mem::take(&mut self.has_passed_turn)
    }

    pub(super) fn expire(&mut self, now: Moment) {
        self.all.retain(|_, name| {
            name.losers.retain(|_, until| *until > now);
            !name.losers.is_empty()
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use spline_files::{Ino, Name};

    const POLLER: MountId = MountId(1);
    const CREATOR: MountId = MountId(2);

    #[test]
    fn a_mount_that_polls_a_name_delays_another_for_one_turn() {
        let (mut names, start) = (ContendedNames::default(), Moment::now());
        let link = Link { directory: Ino::ROOT, name: Name::new("a".into()).expect("a name") };
        names.begin_turn(&link, POLLER, start);
        assert!(!names.must_wait(&link, CREATOR, start));

        names.note_race(&link, POLLER, start);
        assert!(names.has_lost(&link, POLLER) && !names.has_lost(&link, CREATOR));
        names.begin_turn(&link, POLLER, start);
        assert!(names.must_wait(&link, CREATOR, start));
        names.begin_turn(&link, POLLER, start + TURN / 2);

        let later = start + TURN;
        assert!(names.must_wait(&link, POLLER, later) && !names.must_wait(&link, CREATOR, later));
        names.end_turn(&link, later);
        assert!(names.take_passed_turn() && !names.take_passed_turn());

        names.note_race(&link, CREATOR, later);
        names.expire(start + CONTENTION);
        assert!(!names.has_lost(&link, POLLER) && names.has_lost(&link, CREATOR));
        names.expire(later + CONTENTION);
        assert!(names.all.is_empty());
    }
}
