//! How a mirror is, for the list, the warnings and the metrics. Changes only the registry.

use crate::ops::soft_state::mirror_registry::{MirrorRegistry, SideReport};
use spline_metadata::MetaState;
use spline_metadata::record::mirrors::{Mirror, Pause, Role};
use spline_process::clock::Moment;
use spline_types::VolumeName;
use std::time::{Duration, Instant};

/// A point is late when it is older than so many intervals, and than [`LATE_MIN`].
const LATE_INTERVALS: u32 = 3;
const LATE_MIN: Duration = Duration::from_secs(60);
/// A switchover is stuck if it has a problem so long after its first. Earlier ones may pass.
const STUCK_AFTER: Duration = Duration::from_secs(30);

/// A mirror with what is shown of it.
pub(crate) struct MirrorInfo {
    pub row: Mirror,
    pub volumes: Vec<VolumeName>,
    pub every: Duration,
    /// One word, for programs.
    pub state: &'static str,
    /// `None` without a point, or if its age is unknown.
    pub point_age: Option<Duration>,
    /// When its point was cut, by this site's wall clock; 0 if unknown. `None` without a point.
    pub point_ms: Option<u64>,
    /// Says how old its point is, to follow the mirror's name.
    pub point_summary: String,
    pub unsent_bytes: u64,
    /// What an operator should solve, with the remedy.
    pub problem: Option<String>,
    /// The other side, if it was heard lately.
    pub peer: Option<SideReport>,
}

impl MirrorInfo {
    pub(crate) fn of(
        state: &MetaState,
        registry: &mut MirrorRegistry,
        mirror: &Mirror,
        now: Instant,
        now_ms: u64,
    ) -> Self {
        let own = registry.report(state, mirror, now, Moment::now());
        let point_ms = state.whole_point(mirror).map(|point| point.cut_ms);
        let peer = registry.peer(mirror.id, now).cloned();
        let sender = if mirror.role == Role::Standby { peer.as_ref() } else { Some(&own) };
        let mut info = Self {
            volumes: state.volumes_in(mirror).map(|volume| volume.name.clone()).collect(),
            every: state.interval_of(mirror),
            state: state_of(state, mirror),
            point_age: own.point_age,
            point_ms,
            point_summary: summary_of_point(own.point_age, point_ms, now_ms),
            unsent_bytes: sender.map_or(0, |it| it.unsent_bytes),
            problem: None,
            row: mirror.clone(),
            peer,
        };

        let site = &mirror.site;
        let silence = registry.is_peer_silent(mirror.id, now);
        info.problem = (info.of_roles().or_else(|| info.of_salvage(state)))
            .or_else(|| registry.problem_of_site(site, now))
            .or_else(|| Some(own.problem).filter(|it| !it.is_empty()))
            .or_else(|| info.of_peer())
            .or_else(|| silence.then(|| format!("site {site} does not answer")))
            .or_else(|| info.of_point(registry.has_led_for(LATE_MIN, now)));

        let first_problem = &mut registry.of(mirror.id).first_problem;
        match (info.way_back(), &info.problem) {
            (None, _) => *first_problem = None,
            (Some(way_back), Some(problem)) => {
                let since = *first_problem.get_or_insert(now);
                if now >= since + STUCK_AFTER {
                    info.problem = Some(format!("{problem}; {way_back}"));
                }
            }
            // Each new attempt may clear the problem for a moment.
            (Some(_), None) => {}
        }
        info
    }

    /// How to undo a switchover that has begun. The pause keeps the standby from taking over.
    fn way_back(&self) -> Option<String> {
        let Mirror { name, site, role, split, .. } = &self.row;
        let peer = self.peer.as_ref().and_then(|peer| peer.side).map(|side| side.role);
        let (here, there) = ("at this site".to_owned(), format!("at site {site}"));
        let (standby, old) = match (*role, peer) {
            _ if split.is_some() || self.row.is_restored() => return None,
            (Role::Demoting, None | Some(Role::Standby)) => (there, here),
            (Role::Standby, Some(Role::Demoting)) => (here, there),
            _ => return None,
        };
        Some(format!(
            "no side takes guests until the switchover ends; to go back, run spline mirror pause \
             {name} {standby}, and only if that side is still the standby then, run spline mirror \
             promote {name} --force {old}, and spline mirror resume {name} {standby}"
        ))
    }

    fn of_roles(&self) -> Option<String> {
        let Mirror { name, site, role, .. } = &self.row;
        if self.row.split.is_some() {
            let closed =
                if self.row.is_superseded() { ", and this one takes no new guests" } else { "" };
            return Some(format!(
                "both sides are primary, so nothing is copied{closed}; at the site whose changes are \
                 to go to snapshots, stop the guests, and run spline mirror demote {name} --discard; \
                 if site {site} is gone for good, run spline mirror rm {name} instead"
            ));
        }
        self.row.is_restored().then(|| {
            let other = match role {
                Role::Standby => format!(
                    "if this site has been promoted since the backup, and site {site} not after \
                     that, run spline mirror promote {name} --force instead"
                ),
                _ => format!("do that only if site {site} has not been promoted since the backup"),
            };
            format!(
                "the metadata was restored, so the role {} may be out of date; to compare all data \
                 and go on, run spline mirror resume {name}; {other}",
                role.name()
            )
        })
    }

    fn of_salvage(&self, state: &MetaState) -> Option<String> {
        let lost = state.volumes_in(&self.row).find(|it| it.unaccepted_loss().is_some())?;
        Some(format!(
            "a salvage has hit {0}, so nothing is copied; see spline volume losses {0}",
            lost.name
        ))
    }

    fn of_peer(&self) -> Option<String> {
        let (Mirror { name, site, role, is_paired, .. }, peer) = (&self.row, self.peer.as_ref()?);
        match peer.side {
            None if *is_paired => Some(format!(
                "site {site} has no such mirror any more; if that is meant, run spline mirror rm \
                 {name} here too"
            )),
            // A restored side is paused, and may be the primary although it says standby.
            _ if peer.is_paused => Some(format!("it is paused at site {site}")),
            Some(side) if (side.role, *role) == (Role::Standby, Role::Standby) => Some(format!(
                "both sides are standby; at the one with the newer data, run spline mirror promote \
                 {name} --force; what a demoted side had written is only in its snapshots split-DATE"
            )),
            _ => (!peer.problem.is_empty()).then(|| format!("site {site} says: {}", peer.problem)),
        }
    }

    /// A point of unknown age is late once this leader has had the time for a round.
    fn of_point(&self, is_unknown_late: bool) -> Option<String> {
        let Mirror { name, pause, verification, point, .. } = &self.row;
        if verification.differing_bytes > 0 && point.as_ref().is_some_and(|it| it.id.is_none()) {
            return Some("a verification has found differences, which this round repairs".into());
        }

        if self.point_ms.is_none() && self.row.role == Role::Standby && self.state != "first_copy" {
            return Some(
                "its volumes are no cut of the primary until the next round has ended".into(),
            );
        }

        let limit = LATE_MIN.max(self.every * LATE_INTERVALS);
        self.point_ms.filter(|_| self.point_age.map_or(is_unknown_late, |age| age > limit))?;
        Some(match pause {
            Some(_) => format!("it is paused; to go on, run spline mirror resume {name}"),
            None if verification.is_due => {
                format!("the rounds wait for a verification, which spline mirror pause {name} ends")
            }
            None => "the rounds take long; compare the line and the rate in spline site ls with \
                     what the guests write"
                .to_owned(),
        })
    }
}

fn summary_of_point(age: Option<Duration>, point_ms: Option<u64>, now_ms: u64) -> String {
    match (age, point_ms) {
        (Some(age), _) => format!("has a recovery point of {} s ago", age.as_secs()),
        (None, Some(cut_ms)) if (1..=now_ms).contains(&cut_ms) => format!(
            "has a recovery point of unknown age, cut {} s ago if the clock was and is right",
            (now_ms - cut_ms) / 1000
        ),
        (None, Some(_)) => "has a recovery point of unknown age".to_owned(),
        (None, None) => "has no recovery point".to_owned(),
    }
}

fn state_of(state: &MetaState, mirror: &Mirror) -> &'static str {
    match mirror.pause {
        _ if mirror.split.is_some() => "split_brain",
        _ if state.is_rolling_back(mirror) => "rolling_back",
        Some(Pause::Restored) => "restored",
        Some(Pause::Asked) => "paused",
        None if !mirror.is_paired => "pairing",
        None if mirror.point.is_none() || state.is_unfilled(mirror) => "first_copy",
        None => "mirroring",
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use spline_metadata::record::mirrors::{Content, MirrorId, Point, PointId, ShortName, Side};
    use std::num::NonZeroU64;

    #[test]
    fn both_sides_name_the_way_back_only_from_a_switchover_that_is_stuck() {
        for (own, other, standby, old) in [
            (Role::Standby, Role::Demoting, "pause m at this site", "--force at site b"),
            (Role::Demoting, Role::Standby, "pause m at site b", "--force at this site"),
        ] {
            let [name, site] = ["m", "b"].map(|it| it.parse::<ShortName>().expect("a name"));
            let mirror = Mirror::new(MirrorId(1), name, site, own, 0);
            let (state, start) = (MetaState::default(), Instant::now());
            let mut registry = MirrorRegistry::new(start);
            let mut problem_at = |role, after: Duration| {
                let (side, now) = (Some(Side { role, ..state.side_of(&mirror) }), start + after);
                let peer = SideReport { side, problem: "no room".into(), ..SideReport::default() };
                registry.of(mirror.id).peer = Some((peer, now));
                MirrorInfo::of(&state, &mut registry, &mirror, now, 0).problem.expect("a problem")
            };

            assert!(!problem_at(other, Duration::ZERO).contains("go back"));
            let stuck = problem_at(other, STUCK_AFTER);
            assert!(stuck.contains(standby) && stuck.contains(old), "{stuck}");

            problem_at(Role::Primary, STUCK_AFTER);
            assert!(!problem_at(other, STUCK_AFTER).contains("go back"), "the next switchover");
        }
    }

    #[test]
    fn a_point_that_an_earlier_leader_has_cut_never_looks_fresh() {
        const CUT_MS: u64 = 3_600_000;
        let [name, site] = ["shop", "b"].map(|it| it.parse::<ShortName>().expect("a name"));
        let id = Some(PointId(NonZeroU64::MIN));
        let mirror = Mirror {
            point: Some(Point { id, ..Point::local(Content::Whole, CUT_MS) }),
            ..Mirror::new(MirrorId(1), name, site, Role::Primary, 0)
        };
        let (state, start) = (MetaState::default(), Instant::now());
        let mut registry = MirrorRegistry::new(start);

        for (now_ms, end) in [(0, "unknown age"), (CUT_MS + 5000, "and is right")] {
            let info = MirrorInfo::of(&state, &mut registry, &mirror, start, now_ms);
            assert_eq!((info.point_age, info.point_ms), (None, Some(CUT_MS)));
            assert!(info.point_summary.ends_with(end), "{}", info.point_summary);
            assert!(info.of_point(false).is_none() && info.of_point(true).is_some());
        }
    }
}
