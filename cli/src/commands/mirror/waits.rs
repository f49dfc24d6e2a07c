//! Waits for what the workers of two sites do after a command. Their work continues after Ctrl-C.

use crate::ui::output::Output;
use crate::ui::progress::{Progress, ProgressFlags, Unit};
use crate::ui::wait;
use anyhow::{Context, Result, bail};
use spline_admin::MdsClient;
use spline_admin::mirrors::Mirror;
use spline_admin::states::{MirrorRole, MirrorState};
use std::time::{Duration, Instant};

/// How long the other site gets to answer. A request to step down is void after 10 s.
const ANSWER_LIMIT: Duration = Duration::from_secs(13);
/// How long a problem may last during long work.
const PROBLEM_LIMIT: Duration = Duration::from_secs(30);

/// Watches one mirror.
struct Watch<'a> {
    client: &'a MdsClient,
    name: &'a str,
    begun: Instant,
    /// When it last had no problem, or made progress.
    well_at: Instant,
    unsent_bytes: u64,
    unsent_max: u64,
}

impl<'a> Watch<'a> {
    fn new(client: &'a MdsClient, name: &'a str) -> Self {
        let now = Instant::now();
        Self { client, name, begun: now, well_at: now, unsent_bytes: 0, unsent_max: 0 }
    }

    async fn look(&mut self) -> Result<Mirror> {
        wait::pause().await;
        let found = self.client.mirrors().await?.into_iter().find(|it| it.name == self.name);
        let mirror = found.context("the mirror was removed meanwhile")?;

        if mirror.obstacle().is_none() || mirror.unsent_bytes != self.unsent_bytes {
            self.well_at = Instant::now();
        }
        self.unsent_bytes = mirror.unsent_bytes;
        self.unsent_max = self.unsent_max.max(mirror.unsent_bytes);
        Ok(mirror)
    }

    fn is_stuck(&self) -> bool {
        self.well_at.elapsed() > PROBLEM_LIMIT
    }

    fn show(&self, progress: &mut Progress) {
        progress.show(self.unsent_max - self.unsent_bytes, Some(self.unsent_max));
    }
}

fn problem_of(mirror: &Mirror) -> String {
    match mirror.obstacle().unwrap_or_default() {
        "" if mirror.state == MirrorState::Paused => "it is paused".to_owned(),
        "" => format!("site {} does not answer", mirror.site),
        problem => problem.to_owned(),
    }
}

/// Waits until the other site has created the standby. If it refuses, a new mirror is removed.
/// Without an answer the mirror stays, because its standby may exist.
pub(super) async fn until_paired(client: &MdsClient, name: &str, is_new: bool) -> Result<Mirror> {
    let mut watch = Watch::new(client, name);
    loop {
        let mirror = watch.look().await?;
        if mirror.state != MirrorState::Pairing {
            return Ok(mirror);
        }
        // Two sites that were added a moment ago have yet to find each other.
        let is_refused = mirror.problem.starts_with(&format!("site {} refuses", mirror.site));
        if is_refused && is_new {
            client.remove_mirror(name).await.with_context(|| {
                format!("{}; end the mirror with spline mirror rm {name}", mirror.problem)
            })?;
            // An older build, or one that has failed halfway, keeps its side.
            bail!(
                "the mirror is not added: {}; if site {} lists a new standby without a recovery \
                 point, remove that mirror there before you try again",
                mirror.problem,
                mirror.site
            );
        }
        if is_refused || watch.begun.elapsed() > ANSWER_LIMIT {
            bail!(
                "the mirror is added, but has no standby yet: {}; it begins when that is solved, or \
                 end it with spline mirror rm {name}",
                problem_of(&mirror)
            );
        }
    }
}

/// Waits until guests can open the volumes.
pub(super) async fn until_primary(
    client: &MdsClient,
    name: &str,
    flags: ProgressFlags,
    output: Output,
) -> Result<Mirror> {
    let mut watch = Watch::new(client, name);
    let mut progress = Progress::new(format!("promoting {name}"), Unit::Bytes, flags, output);
    let mut has_begun = false;

    loop {
        let mirror = watch.look().await?;
        let (Mirror { site, peer_in_use: volume, .. }, problem) = (&mirror, problem_of(&mirror));
        let is_late = watch.begun.elapsed() > ANSWER_LIMIT;
        has_begun |= mirror.peer_role == MirrorRole::Demoting;

        match &mirror.role {
            MirrorRole::Primary if mirror.state != MirrorState::RollingBack => return Ok(mirror),
            MirrorRole::Primary if is_late => bail!(
                "this site is the primary, but its volumes are still being rolled back to the point; \
                 exports wait for that, see spline status"
            ),
            MirrorRole::Primary => {}
            _ if has_begun
                && mirror.peer_role == MirrorRole::Primary
                && watch.begun.elapsed() > ANSWER_LIMIT =>
            {
                bail!("site {site} was promoted again meanwhile");
            }
            // The metadata server names the way back only while it hears the other side.
            _ if has_begun && watch.is_stuck() && problem.contains("to go back") => {
                bail!("site {site} has begun to step down: {problem}");
            }
            _ if has_begun && watch.is_stuck() => bail!(
                "site {site} has begun to step down, so neither side is primary until that ends: \
                 {problem}; to go back, run spline mirror pause {name} here, and if this side is \
                 still the standby then, run there: spline mirror promote {name} --force"
            ),
            _ if has_begun => watch.show(&mut progress),
            _ if is_late && !volume.is_empty() => bail!(
                "site {site} stays the primary, because a volume is in use there; end its exports \
                 and mounts, and try again: volume={volume}{}",
                mirror.obstacle().map(|it| format!("\n{it}")).unwrap_or_default()
            ),
            _ if is_late => bail!(
                "site {site} has not stepped down: {problem}; only if that site is lost, add --force"
            ),
            _ => {}
        }
    }
}

/// Waits for the end of a verification.
pub(super) async fn until_verified(
    client: &MdsClient,
    name: &str,
    flags: ProgressFlags,
    output: Output,
) -> Result<Mirror> {
    let mut watch = Watch::new(client, name);
    let mut progress = Progress::new(format!("verifying {name}"), Unit::Bytes, flags, output);

    loop {
        let mirror = watch.look().await?;
        if mirror.role != MirrorRole::Primary {
            bail!("the verification has ended, because the roles have changed");
        } else if !mirror.verifying && mirror.verified_unix_ms.is_none() {
            bail!("the verification has not ended: {}", problem_of(&watch.look().await?));
        } else if !mirror.verifying {
            return Ok(mirror);
        } else if watch.is_stuck() {
            bail!("the verification waits: {}", problem_of(&mirror));
        }
        watch.show(&mut progress);
    }
}
