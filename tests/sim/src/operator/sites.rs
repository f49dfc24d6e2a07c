//! Two sites with a mirror of two volumes, a line that fails, and an operator who changes the
//! roles.
//!
//! The guest makes one write after the other, so the volumes have a sequence of states. Each point
//! must be one of them.

mod ages;
mod small_disks;
mod volumes;

use super::Progress;
use super::calls::Calls;
use super::servers::Servers;
use crate::cluster::{Cluster, Role};
use crate::kernel::HostId;
use crate::plan::{chance, one_of, up_to};
use crate::{coverage, faults, trace};
use anyhow::{Context, ensure};
use spline_admin::mirrors::{Mirror, SiteChanges};
use spline_admin::states::{MirrorRole, MirrorState};
use spline_types::{ByteSize, VolumeName};
use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;
use volumes::{Access, Model, NAMES, State};

const MIRROR: &str = "m";
const EVERY: Duration = Duration::from_secs(2);
const SITE_PORT: u16 = 6721;
/// Longest work of the guest at a time: a few rounds.
const WORK_MAX: Duration = Duration::from_secs(5);
/// How often a guest that is cut off begins to write.
const BURSTS: u32 = 4;
/// Longest time for which the line works or fails. A connection gives up after 15 s.
const LINE_TIMES: [Duration; 3] =
    [Duration::from_secs(1), Duration::from_secs(5), Duration::from_secs(20)];

#[derive(Clone, Copy, Debug)]
pub(crate) enum Step {
    Write,
    Drill,
    CatchUp,
    SwitchOver,
    Force,
    RollBack,
    Grow,
    Verify,
    RestorePrimary,
    RestoreStandby,
    LoseHost,
    CutOffHost,
    Rename,
}

/// Each as often as its weight.
pub(crate) const STEPS: [Step; 19] = {
    use Step::*;
    [
        Write,
        Write,
        Write,
        Write,
        Drill,
        Drill,
        CatchUp,
        SwitchOver,
        SwitchOver,
        Force,
        Force,
        RollBack,
        Grow,
        Verify,
        RestorePrimary,
        RestoreStandby,
        LoseHost,
        CutOffHost,
        Rename,
    ]
};

struct Site {
    calls: Rc<Calls>,
    servers: Servers,
    access: Access,
}

struct Operator {
    sites: [Site; 2],
    /// The index of the primary.
    primary: Cell<usize>,
    model: Model,
}

/// Sets the mirror up, calls `begin_faults`, works until both sites are calm, and then checks.
pub(crate) async fn run(
    clusters: [&Rc<Cluster>; 2],
    progress: Rc<Progress>,
    begin_faults: impl FnOnce(),
) {
    let sites =
        [Site::connect(clusters[0], &progress).await, Site::connect(clusters[1], &progress).await];
    let operator = Operator { sites, primary: Cell::new(0), model: Model::default() };
    operator.set_up().await;
    if clusters[0].plan.small_disks.is_some() {
        return small_disks::run(&operator, clusters, begin_faults).await;
    }
    begin_faults();

    let is_calm = || clusters.iter().all(|cluster| cluster.calm_since.get().is_some());
    let steps = async {
        operator.catch_up().await;
        while !is_calm() {
            let step = one_of(&STEPS);
            trace::event(format_args!("STEP {step:?} with primary {}", operator.primary.get()));
            operator.take(step).await;
            coverage::add(&format!("mirror.{step:?}"), 1);
        }
    };
    let line = async {
        while !is_calm() {
            tokio::time::sleep(up_to(2 * one_of(&LINE_TIMES))).await;
            fail_line(clusters).await;
        }
    };
    let carriers = async {
        while clusters[0].plan.has_rdma && !is_calm() {
            tokio::time::sleep(up_to(clusters[0].plan.step_pause_max)).await;
            super::rdma::switch(&operator.sites[one_of(&[0, 1])].calls).await;
        }
    };
    tokio::join!(steps, line, carriers);

    trace::event("final checks");
    operator.catch_up().await;
    operator.check_idle().await;
    ages::check(&operator, clusters).await;
}

async fn fail_line(clusters: [&Rc<Cluster>; 2]) {
    let (forth, back) = one_of(&[(true, true), (true, false), (false, true)]);
    let heal = cut_line(clusters, forth, back);
    tokio::time::sleep(up_to(one_of(&LINE_TIMES))).await;
    heal();
    coverage::add("fault.line", 1);
}

/// Returns what heals it.
fn cut_line([a, b]: [&Rc<Cluster>; 2], forth: bool, back: bool) -> impl FnOnce() {
    let ways =
        a.with_role(Role::Worker).flat_map(|a| b.with_role(Role::Worker).map(|b| (a.host, b.host)));
    let ways = ways.flat_map(|(a, b)| [forth.then_some((a, b)), back.then_some((b, a))]);

    trace::event(format_args!("FAULT the line fails: forth={forth} back={back}"));
    faults::cut(ways.flatten().collect())
}

impl Site {
    async fn connect(cluster: &Rc<Cluster>, progress: &Rc<Progress>) -> Self {
        let calls = Rc::new(Calls::connect(Rc::clone(cluster), Rc::clone(progress)).await);
        let servers = Servers::new(&calls);
        servers.wait_until_healthy().await;
        super::turn_features_on(&calls).await;
        Self { access: Access::new(&calls), calls, servers }
    }

    async fn mirror(&self, name: &str) -> anyhow::Result<Mirror> {
        self.calls.mds.mirrors().await?.into_iter().find(|it| it.name == name).context("no mirror")
    }

    async fn until(&self, what: &str, holds: impl Fn(&Mirror) -> bool) -> Mirror {
        self.until_of(MIRROR, what, holds).await
    }

    async fn until_of(&self, name: &str, what: &str, holds: impl Fn(&Mirror) -> bool) -> Mirror {
        let look = async || {
            let mirror = self.mirror(name).await?;
            ensure!(
                holds(&mirror),
                "role={} state={} {}",
                mirror.role,
                mirror.state,
                mirror.problem
            );
            Ok(mirror)
        };
        self.calls.persist(what, look).await
    }

    /// What its point has. Each attempt has names of its own, because an answer may be lost.
    async fn point(&self) -> State {
        let clone = async || self.calls.mds.test_mirror(MIRROR, &self.calls.unique("drill")).await;
        let clones = self.calls.persist("clone the point", clone).await;
        self.access.read([&clones[0], &clones[1]]).await
    }
}

impl Operator {
    fn primary(&self) -> &Site {
        &self.sites[self.primary.get()]
    }

    fn standby(&self) -> &Site {
        &self.sites[1 - self.primary.get()]
    }

    async fn set_up(&self) {
        for (site, other) in self.sites.iter().zip(self.sites.iter().rev()) {
            let workers = other.calls.cluster.with_role(Role::Worker);
            let settings = SiteChanges {
                addresses: workers.map(|it| format!("{}:{SITE_PORT}", it.address().ip())).collect(),
                fingerprint: Some("0".repeat(32)),
                prefix: Some(String::new()),
                // So that some rounds last long enough to be interrupted.
                rate: chance(0.5).then_some(64 << 10),
                pool: None,
            };
            site.calls
                .persist("add the site", async || site.calls.mds.add_site("other", &settings).await)
                .await;
        }

        let Site { calls, access, .. } = self.primary();
        let volumes = access.create().await;
        self.write().await;
        let add = async || calls.mds.add_mirror(MIRROR, &volumes, "other", Some(EVERY)).await;
        calls.persist("add the mirror", add).await;
    }

    async fn take(&self, step: Step) {
        match step {
            Step::Write => self.write().await,
            Step::Drill => self.drill().await,
            Step::CatchUp => self.write_and_stay(self.catch_up()).await,
            Step::SwitchOver => self.switch_over().await,
            Step::Force => self.force().await,
            Step::RollBack => self.roll_back().await,
            Step::Grow => self.grow().await,
            Step::Verify => self.verify(MIRROR).await,
            Step::RestorePrimary => self.restore(self.primary()).await,
            Step::RestoreStandby => self.restore(self.standby()).await,
            Step::LoseHost => self.lose_host().await,
            Step::CutOffHost => self.cut_off_host().await,
            Step::Rename => self.rename().await,
        }
    }

    async fn write(&self) {
        self.write_and_stay(async {}).await;
    }

    async fn write_and_stay(&self, idle: impl Future<Output = ()>) {
        if !self.primary().access.work_and_stay(&self.model, up_to(WORK_MAX), idle).await {
            trace::violation("availability", "the primary refuses a guest");
        }
    }

    /// The session of one volume is left behind. The other guest goes on, and so must the rounds.
    async fn lose_host(&self) {
        let access = &self.primary().access;
        let mut guest = access.start_guest().await;
        guest.write(&self.model, up_to(WORK_MAX)).await;
        guest.abandon_one();
        guest.write(&self.model, up_to(WORK_MAX)).await;
        self.catch_up().await;

        guest.stop().await;
        self.write().await;
    }

    /// The guest loses the metadata servers, and writes now and then. Rounds that do without it
    /// must still be points, and its later writes must follow.
    async fn cut_off_host(&self) {
        let Site { calls, access, .. } = self.primary();
        let guest = access.start_guest().await;
        let ways = calls.cluster.with_role(Role::Mds).map(|mds| (HostId::DIRECTOR, mds.host));

        trace::event("FAULT the guest loses the metadata servers");
        let heal = faults::cut(ways.collect());
        let outage = async {
            tokio::time::sleep(up_to(BURSTS * WORK_MAX)).await;
            heal();
        };
        let work = async {
            for _ in 0..BURSTS {
                tokio::time::sleep(up_to(WORK_MAX)).await;
                guest.write(&self.model, up_to(EVERY)).await;
                self.drill().await;
            }
        };
        tokio::join!(outage, work);

        self.catch_up().await;
        guest.stop().await;
    }

    /// Both sites must say so for as long as a volume has two names.
    async fn rename(&self) {
        let calls = &self.primary().calls;
        let usual: VolumeName = NAMES[0].parse().expect("a name");
        let other = calls.new_name("renamed");

        for (from, to) in [(&usual, &other), (&other, &usual)] {
            let rename = async || match calls.mds.get(to).await {
                Ok(volume) => Ok(volume),
                Err(_) => calls.mds.rename(from, to, true).await,
            };
            calls.persist("rename a volume", rename).await;

            let is_told = |it: &Mirror| it.difference.contains("is called") == (*to == other);
            for site in &self.sites {
                site.until("see whether the names differ", is_told).await;
            }
        }
    }

    async fn drill(&self) {
        let standby = self.standby();
        if standby.until("look at the standby", |_| true).await.point_unix_ms.is_none() {
            trace::violation("standby_has_a_point", "the standby has lost its point");
        }
        self.model.check_point(&standby.point().await);
    }

    /// Waits until the standby says that it has all, and checks that.
    async fn catch_up(&self) {
        let present = self.model.present();
        let has_all = async || {
            let mirror = self.standby().mirror(MIRROR).await?;
            let is_new = mirror.point_age_ms.is_some_and(|age| age < 2 * EVERY.as_millis() as u64);
            ensure!(
                is_new && mirror.state == MirrorState::Mirroring,
                "{} {}",
                mirror.state,
                mirror.problem
            );

            let point = self.standby().point().await;
            self.model.check_point(&point);
            ensure!(point == present, "the point is older");
            Ok(())
        };
        tokio::time::sleep(EVERY).await;
        self.primary().calls.persist("see the standby catch up", has_all).await;
    }

    /// A guest keeps trying the old primary meanwhile.
    async fn switch_over(&self) {
        let (old, new) = (self.primary(), self.standby());
        let promote = async || {
            let mirror =
                new.calls.mds.promote_mirror(MIRROR, false).await?.mirror.context("no mirror")?;
            ensure!(mirror.role == MirrorRole::Primary, "{} {}", mirror.peer_role, mirror.problem);
            Ok(())
        };
        let guest = async {
            for _ in 0..2 {
                old.access.work(&self.model, up_to(EVERY / 2)).await;
                tokio::time::sleep(up_to(EVERY)).await;
            }
        };
        tokio::join!(new.calls.persist("promote the standby", promote), guest);

        if old.access.work(&self.model, Duration::ZERO).await {
            trace::violation("one_primary", "both sides take a guest");
        }
        if new.access.read(NAMES).await != self.model.present() {
            trace::violation("planned_loses_nothing", "the new primary has other data");
        }
        self.primary.update(|at| 1 - at);
        self.write().await;
        old.until("see the old primary as the standby", |it| it.role == MirrorRole::Standby).await;
    }

    /// Promotes the standby while the guest writes, and ends the split brain at either site.
    async fn force(&self) {
        let (old, new) = (self.primary(), self.standby());
        let promote = async {
            tokio::time::sleep(up_to(WORK_MAX)).await;
            new.calls
                .persist("force the standby", async || {
                    new.calls.mds.promote_mirror(MIRROR, true).await
                })
                .await
        };
        tokio::join!(promote, old.access.work(&self.model, up_to(WORK_MAX)));

        let (at_old, point) = (self.model.present(), new.access.read(NAMES).await);
        self.model.check_point(&point);
        self.model.go_to(point);
        new.access.work(&self.model, up_to(EVERY)).await;

        let (loser, lost) = if chance(0.8) {
            self.primary.update(|at| 1 - at);
            (old, at_old)
        } else {
            (new, self.model.go_to(at_old))
        };
        for site in &self.sites {
            site.until("see the split brain", |it| it.state == MirrorState::SplitBrain).await;
        }
        self.discard(loser, &lost).await;
        self.primary()
            .until("see the split brain end", |it| it.state != MirrorState::SplitBrain)
            .await;
    }

    async fn discard(&self, site: &Site, content: &State) {
        let Site { calls, access, .. } = site;
        calls.persist("demote", async || calls.mds.demote_mirror(MIRROR, true).await).await;

        let mut kept = Vec::new();
        for name in NAMES {
            let name = name.parse().expect("a name");
            let all = calls
                .persist("list snapshots", async || calls.mds.snapshots(Some(&name), false).await)
                .await;
            kept.extend(all.last().map(|snapshot| format!("{name}@{}", snapshot.name)));
        }
        let [first, second] = &kept[..] else {
            trace::violation("discard_keeps_a_snapshot", "there is no snapshot");
        };
        if access.read([first, second]).await != *content {
            trace::violation("discard_keeps_a_snapshot", format!("{first} has other data"));
        }
        coverage::add("check.split_snapshot", 1);
    }

    async fn roll_back(&self) {
        let Site { calls, access, .. } = self.primary();
        let (snapshot, [then, _]) = (access.snapshot().await, self.model.present());
        self.write().await;

        self.model.go_to([then, self.model.present()[1]]);
        calls.persist("roll back", async || calls.mds.roll_back(&snapshot, true).await).await;
    }

    async fn grow(&self) {
        let (calls, name) = (&self.primary().calls, one_of(&NAMES).parse().expect("a name"));
        let grow = async || {
            let size = calls.mds.get(&name).await?.size_bytes;
            calls.mds.resize(&name, ByteSize(size + (1 << 20) + 4096)).await
        };
        calls.persist("grow a volume", grow).await;
    }

    async fn verify(&self, name: &str) {
        let site = self.primary();
        site.calls.persist("verify", async || site.calls.mds.verify_mirror(name).await).await;
        let mirror = site.until_of(name, "end the verification", |it| !it.verifying).await;
        if mirror.differing_bytes > 0 {
            trace::violation("point_is_a_cut", format!("{} bytes differ", mirror.differing_bytes));
        }
    }

    async fn restore(&self, site: &Site) {
        site.servers.restore_metadata_after(self.write()).await;
        let mirror = site.until("see the restored mirror", |_| true).await;
        if mirror.state != MirrorState::Restored && mirror.state != MirrorState::RollingBack {
            trace::violation("one_primary", format!("an old role counts: state={}", mirror.state));
        }

        site.calls.persist("resume", async || site.calls.mds.resume_mirror(MIRROR).await).await;
        self.write().await;
        self.catch_up().await;
    }

    /// An idle mirror cuts nothing, and its point stays young.
    async fn check_idle(&self) {
        let calls = &self.primary().calls;
        let newest = async || {
            anyhow::Ok(calls.mds.snapshots(None, true).await?.iter().map(|it| it.era).sum::<u64>())
        };
        let is_idle = async || {
            let before = newest().await?;
            tokio::time::sleep(2 * EVERY).await;
            let age = self.standby().mirror(MIRROR).await?.point_age_ms;
            ensure!(
                newest().await? == before
                    && age.is_some_and(|age| age < 2 * EVERY.as_millis() as u64),
                "age={age:?}"
            );
            Ok(())
        };
        calls.persist("see an idle mirror", is_idle).await;
    }
}
