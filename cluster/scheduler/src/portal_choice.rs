//! Chooses the portal that serves an export over NVMe/TCP.
//!
//! Called with each poll of its portals. Pure. A wrong choice costs time, never data: the portal
//! still needs the volume's session (`one_writer`).

use std::cmp::Reverse;
use std::net::SocketAddr;
use std::time::{Duration, Instant};

/// A chosen portal that has not served for so long gives way. It may have to wait for the lease of
/// the one before.
const PATIENCE: Duration = Duration::from_secs(12);
/// Longest wait for another portal to give the volume back. Its gateway may hang.
const RELEASE_LIMIT: Duration = Duration::from_secs(4);

/// How fit a portal is, the best first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Presence {
    /// It polls, and nothing speaks against it.
    Up,
    /// Its host is in maintenance.
    Maintained,
    /// It is about to stop.
    Leaving,
    /// This leader is new, and has not heard it yet. It may well serve.
    Unheard,
    /// It has stopped polling.
    Down,
}

impl Presence {
    /// Whether the portal polls this leader.
    pub fn is_live(self) -> bool {
        self <= Self::Leaving
    }
}

/// One portal of the export. One that is not live neither serves nor holds.
#[derive(Clone, Copy, Debug)]
pub struct Candidate {
    /// Where it listens.
    pub address: SocketAddr,
    /// Whether it is there.
    pub presence: Presence,
    /// The export's nebd runs there.
    pub runs: bool,
    /// Requests reach its gateway.
    pub serves: bool,
    /// It has the volume, or tries to get it.
    pub holds: bool,
    /// The number of hosts that are connected to it.
    pub hosts: usize,
}

/// The portal that should serve.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Choice {
    /// The address of the chosen portal.
    pub portal: SocketAddr,
    /// It is told so, because the others have let go.
    pub is_ordered: bool,
    /// When it was chosen, or has last served.
    since: Instant,
    /// Those that have had their turn in vain, the last one last.
    failed: Vec<SocketAddr>,
}

/// The choice that follows `last`. Of equal candidates the first wins.
pub fn choose(last: Option<&Choice>, all: &[Candidate], now: Instant) -> Option<Choice> {
    let live = || all.iter().filter(|it| it.presence.is_live());
    let is_unsure = all.iter().any(|it| it.presence == Presence::Unheard);
    if last.is_none() && is_unsure && !live().any(|it| it.holds || it.serves) {
        return None;
    }

    // Serving is of no use where no host arrives.
    let is_reached = |it: &Candidate| it.hosts > 0 || live().all(|other| other.hosts == 0);
    let works = |it: &Candidate| it.serves && is_reached(it);
    let is_last = |it: &Candidate| last.is_some_and(|last| last.portal == it.address);
    let mut since = last.map_or(now, |last| last.since);
    let mut failed = last.map(|last| last.failed.clone()).unwrap_or_default();
    failed.retain(|address| live().any(|it| it.address == *address && !works(it)));
    if let Some(idle) = live().find(|it| is_last(it) && !works(it) && now >= since + PATIENCE) {
        failed.retain(|address| *address != idle.address);
        failed.push(idle.address);
        since = now;
    }

    let best = live().min_by_key(|it| {
        let turn = failed.iter().position(|address| *address == it.address);
        let is_ready = is_last(it) || it.holds || (it.runs && is_reached(it));
        let fitness = (it.presence == Presence::Leaving, turn, !is_ready, it.presence);
        (fitness, !it.serves, !is_last(it), !it.holds, Reverse(it.hosts))
    })?;
    if works(best) || !is_last(best) {
        since = now;
    }
    // A maintained portal that has had to step in must not try the others again and again.
    if works(best) && best.presence == Presence::Up {
        failed.clear();
    }

    let is_free = !live().any(|it| it.holds) || now >= since + RELEASE_LIMIT;
    Some(Choice { portal: best.address, is_ordered: best.holds || is_free, since, failed })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Each step has a second, a word for each portal, and the index of the one that is ordered to
    /// serve. A word has the first letter of the presence (`?` for unheard), and `s` if the portal
    /// serves, `h` if it only holds, `c` for each connected host, `n` if no nebd runs.
    #[track_caller]
    fn check(steps: &[(u64, &str, Option<u16>)]) {
        let candidate = |(port, word): (u16, &str)| Candidate {
            address: ([192, 0, 2, 1], port).into(),
            presence: match &word[..1] {
                "U" => Presence::Up,
                "M" => Presence::Maintained,
                "L" => Presence::Leaving,
                "D" => Presence::Down,
                _ => Presence::Unheard,
            },
            runs: !word.contains('n'),
            serves: word.contains('s'),
            holds: word.contains(['s', 'h']),
            hosts: word.matches('c').count(),
        };

        let (start, mut choice) = (Instant::now(), None);
        for (second, words, expected) in steps {
            let all = Vec::from_iter((0..).zip(words.split(' ')).map(candidate));
            choice = choose(choice.as_ref(), &all, start + Duration::from_secs(*second));
            let ordered = choice.as_ref().filter(|it| it.is_ordered).map(|it| it.portal.port());
            assert_eq!(ordered, *expected, "second {second}: {words}");
        }
    }

    #[test]
    fn a_dead_portal_gives_way_to_one_with_hosts_for_good() {
        check(&[
            (0, "U U U", Some(0)),
            (60, "Usc U Uc", Some(0)),
            (64, "D U Uc", Some(2)),
            (70, "D U Usc", Some(2)),
            // It does not know yet that it is fenced.
            (99, "Usc U Usc", Some(2)),
            (200, "D D D", None),
        ]);
    }

    #[test]
    fn a_portal_that_was_only_silent_stays() {
        check(&[(0, "Us U", Some(0)), (4, "D U", Some(1)), (6, "Us Uh", Some(0))]);
    }

    #[test]
    fn a_new_leader_disturbs_nobody() {
        check(&[(0, "U ? ?", None), (1, "U Us ?", Some(1))]);
        check(&[(0, "? U Uh", Some(2))]);
        check(&[(0, "? U", None), (4, "D U", Some(1))]);
    }

    #[test]
    fn a_planned_move_waits_for_the_release_but_not_for_ever() {
        check(&[(0, "Us U", Some(0)), (1, "Ms U", None), (1, "Mh U", None), (1, "M U", Some(1))]);
        check(&[(0, "Ls M", None), (3, "Lh M", None), (4, "Lh M", Some(1))]);
    }

    #[test]
    fn a_portal_that_no_host_reaches_gives_way() {
        check(&[
            (0, "Us U Uc", Some(0)),
            (11, "Us U Uc", Some(0)),
            (12, "Us U Uc", None),
            (12, "U U Uc", Some(2)),
            (99, "Uc U Usc", Some(2)),
        ]);
        check(&[(0, "Us U", Some(0)), (99, "Us U", Some(0))]);
    }

    #[test]
    fn a_maintenance_moves_only_to_a_portal_with_a_nebd_and_hosts() {
        check(&[(0, "Ms Un", Some(0)), (1, "Msc U", Some(0)), (2, "Msc Uc", None)]);
        check(&[(0, "D Un U", Some(2))]);
    }

    #[test]
    fn the_last_portal_goes_on() {
        check(&[(0, "D Ms", Some(1)), (1, "M Ms", Some(1)), (2, "D Ls", Some(1))]);
        check(&[(0, "Uh D", Some(0)), (12, "Uh D", Some(0))]);
    }

    #[test]
    fn portals_that_can_not_serve_take_turns() {
        check(&[
            (0, "Us U U", Some(0)),
            (11, "Uh U U", Some(0)),
            (12, "U U U", Some(1)),
            (24, "U U U", Some(2)),
            (36, "U U U", Some(0)),
            (47, "Uh U U", Some(0)),
            (48, "U U U", Some(1)),
        ]);
    }

    #[test]
    fn a_maintained_portal_steps_in_until_the_next_maintenance() {
        check(&[
            (0, "M U", Some(1)),
            (12, "M U", Some(0)),
            (13, "Ms U", Some(0)),
            (99, "Ms U", Some(0)),
            (100, "Us U", Some(0)),
            (101, "Ms U", None),
        ]);
    }
}
