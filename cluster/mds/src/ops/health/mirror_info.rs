//! How a mirror is, for the list, the warnings and the metrics. Has no side effects.

use crate::ops::soft_state::mirror_registry::{MirrorRegistry, SideReport};
use spline_metadata::MetaState;
use spline_metadata::record::mirrors::{Mirror, Pause, Role};
use spline_types::VolumeName;
use std::time::{Duration, Instant};

/// A point is late when it is older than so many intervals, and than [`LATE_MIN`].
const LATE_INTERVALS: u32 = 3;
const LATE_MIN: Duration = Duration::from_secs(60);

/// A mirror with what is shown of it.
pub(crate) struct MirrorInfo {
    pub row: Mirror,
    pub volumes: Vec<VolumeName>,
    pub every: Duration,
    /// One word, for programs.
    pub state: &'static str,
    pub point_age: Option<Duration>,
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
        let own = registry.report(state, mirror, now, now_ms);
        let peer = registry.peer(mirror.id, now).cloned();
        let sender = if mirror.role == Role::Standby { peer.as_ref() } else { Some(&own) };
        let mut info = Self {
            volumes: state.volumes_in(mirror).map(|volume| volume.name.clone()).collect(),
            every: state.interval_of(mirror),
            state: state_of(state, mirror),
            point_age: own.point_age,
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
            .or_else(|| info.of_point());

        if let Some((problem, way_back)) = info.problem.as_ref().zip(info.way_back()) {
            info.problem = Some(format!("{problem}; {way_back}"));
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

    fn of_point(&self) -> Option<String> {
        let Mirror { name, pause, verification, point, .. } = &self.row;
        if verification.differing_bytes > 0 && point.as_ref().is_some_and(|it| it.id.is_none()) {
            return Some("a verification has found differences, which this round repairs".into());
        }

        if self.point_age.is_none() && self.row.role == Role::Standby && self.state != "first_copy"
        {
            return Some(
                "its volumes are no cut of the primary until the next round has ended".into(),
            );
        }

        self.point_age.filter(|age| *age > LATE_MIN.max(self.every * LATE_INTERVALS))?;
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
