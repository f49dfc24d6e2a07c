//! Upgrades, kills, suspended processes, cut connections, full and replaced disks in random order,
//! while clients verify their data. No acknowledged write is lost, and no old data returns. Clients
//! get no errors, except that writes may be refused while a disk is full. Sometimes another gateway
//! takes a volume: from the moment at which it serves, clients of the first gateway only get
//! errors, and then connect again. Needs root to mount a file system.
//!
//! A seed determines the sequence. The test prints it at the start, and prints all steps if it
//! fails. `SPLINE_SEED` sets the seed, and `SPLINE_SOAK_SECONDS` the duration.

use anyhow::{Context, ensure};
use spline_fault::disk::check_all_sound;
use spline_fault::free_space::FreeSpace;
use spline_fault::guest::GuestLoad;
use spline_fault::history::History;
use spline_fault::large_load::{self, LargeLoad};
use spline_fault::retry;
use spline_fault::schedule::{Costs, LEASE, Mistake, PlannedStep, Schedule, Seizure, Side, Step};
use spline_fault::server_disks::{SMALL_BYTES, ServerDisks};
use spline_fault::workload::{BLOCKS, DEPTH, EXPORT_BYTES, RECOVERY_LIMIT, Workload, verify};
use spline_harness::vhost::{DeviceOptions, VhostExport};
use spline_harness::{Cluster, Export, Process, Rig, Shape, Stalls, seed, soak_time, wait_until};
use std::io::Write;
use std::path::PathBuf;
use std::time::{Duration, Instant};

/// Volumes that are exported over NBD.
const DISKS: [&str; 2] = ["first", "second"];
/// The volume of a guest.
const GUEST: &str = "guest";
/// The volume with large writes. Behind their blocks lies the ballast that fills a disk.
const LARGE: &str = "large";
/// A large request counts for so many small ones.
const LARGE_WEIGHT: u64 = 16;
/// Log between two checkpoints: so little that replicas which were away often need a snapshot.
const CHECKPOINT_LOG: &str = "4M";
/// After so many bytes of large writes, the logs of their three copysets have lost their
/// beginnings.
const PURGED_AFTER: u64 = 32 << 20;
/// Directory for the exports of the other gateway.
const ELSEWHERE: &str = "elsewhere";
/// Duration unless `SPLINE_SOAK_SECONDS` is set.
const USUAL_TIME: Duration = Duration::from_secs(10);
/// Fewest steps, even on a slow machine.
const STEPS_MIN: usize = 6;
/// Answers that each client gets at the end, and a client whose volume was taken by the other
/// gateway.
const PROGRESS: u64 = 200;
/// Answers that each client gets at the start, so that its volume has chunks.
const BEGINNING: u64 = 2 * DEPTH as u64;

/// A cluster, its clients, and their results.
struct Fixture {
    loads: Vec<Workload>,
    /// `None` while the other gateway has the volume.
    guest_load: Option<GuestLoad>,
    large_load: LargeLoad,
    exports: Vec<Export>,
    large: Export,
    guest: VhostExport,
    /// The metadata server of another cluster, and its address.
    stranger: (Process, String),
    /// The other gateway, and its link socket.
    other: (Process, PathBuf),
    // After the other processes, because they print logs from its directory when they are dropped.
    rig: Rig,
    server_disks: ServerDisks,
    /// Whether a disk is full.
    is_full: bool,
    /// The chunkserver that is down, and its error.
    away: Option<(usize, Option<Mistake>)>,
    costs: Costs,
    /// Number of links that were cut.
    cut: usize,
    /// Number of upgrades that were refused and repeated.
    refused: usize,
    seed: u64,
}

impl Fixture {
    fn new(seed: u64) -> anyhow::Result<Self> {
        let server_disks = ServerDisks::new()?;
        let rig = Rig::cluster_as(&Shape {
            lease: LEASE,
            wired: true,
            checkpoint_log: CHECKPOINT_LOG,
            first_data_dir: Some(server_disks.first_data_dir()),
            ..Shape::default()
        })?;
        let cluster = rig.as_cluster();
        let other = cluster.second_gateway()?;
        let stranger = cluster.stranger()?;
        std::fs::create_dir(rig.dir().join(ELSEWHERE))?;

        let exports = DISKS
            .iter()
            .map(|name| rig.serve(name, EXPORT_BYTES))
            .collect::<Result<Vec<_>, _>>()?;
        let guest =
            rig.export_to_guest(&rig.create(GUEST, EXPORT_BYTES)?, DeviceOptions::default())?;

        let large = rig.serve(LARGE, large_load::USED_BYTES + SMALL_BYTES)?;
        let large_load = LargeLoad::start(&large, seed)?;
        while large_load.written() < PURGED_AFTER {
            large_load.wait_for_progress(1)?;
        }

        let start =
            |(export, number): (&Export, u64)| Workload::start(export, seed.wrapping_add(number));
        let loads = exports.iter().zip(1..).map(start).collect();
        let guest_load = Some(GuestLoad::start(&guest.socket, History::new(BLOCKS), seed));

        let (away, costs) = (None, Costs::default());
        let fixture = Self {
            loads,
            guest_load,
            large_load,
            exports,
            large,
            guest,
            stranger,
            other,
            rig,
            server_disks,
            is_full: false,
            away,
            costs,
            cut: 0,
            refused: 0,
            seed,
        };
        fixture.wait_for_progress(BEGINNING)?;
        Ok(fixture)
    }

    fn cluster(&mut self) -> &mut Cluster {
        self.rig.as_cluster_mut()
    }

    fn rooms(&self) -> impl Iterator<Item = &FreeSpace> {
        let small = self
            .loads
            .iter()
            .map(Workload::free_space)
            .chain(self.guest_load.iter().map(GuestLoad::free_space));
        small.chain([self.large_load.free_space()])
    }

    fn wait_for_progress(&self, answers: u64) -> anyhow::Result<()> {
        for (load, name) in self.loads.iter().zip(DISKS) {
            load.wait_for_progress(answers).with_context(|| format!("volume={name}"))?;
        }
        self.large_load.wait_for_progress(answers.div_ceil(LARGE_WEIGHT))?;
        let guest_load = self.guest_load.as_ref().context("its volume is elsewhere")?;
        guest_load.wait_for_progress(answers).with_context(|| format!("volume={GUEST}"))
    }

    /// Executes steps until the time is over. Each step is added to `done` first.
    fn follow(
        &mut self,
        schedule: Schedule,
        time: Duration,
        done: &mut Vec<PlannedStep>,
    ) -> anyhow::Result<()> {
        let end = Instant::now() + time;
        for planned in schedule {
            if Instant::now() >= end && done.len() >= STEPS_MIN {
                break;
            }
            done.push(planned);
            self.wait_for_progress(planned.answers).context("before the step")?;
            self.add_waits();
            self.costs.begin(Instant::now(), planned.step);
            self.happen(planned.step).context("the step")?;
        }
        if let Some((number, _)) = self.away {
            self.happen(Step::StartChunkserver(number)).context("in the end")?;
        }
        if self.is_full {
            self.happen(Step::FreeDisk).context("in the end")?;
        }
        self.wait_for_progress(PROGRESS).context("in the end")?;
        self.add_waits();
        Ok(())
    }

    fn add_waits(&mut self) {
        for wait in self.loads.iter().flat_map(Workload::take_waits) {
            self.costs.add(wait);
        }
    }

    fn happen(&mut self, step: Step) -> anyhow::Result<()> {
        match step {
            Step::Upgrade => self.upgrade()?,
            Step::KillGateway => self.rig.gateway_mut().restart()?,
            Step::StopGateway => {
                self.wait_until_steered()?;
                let status = self.rig.gateway_mut().terminate(RECOVERY_LIMIT)?;
                ensure!(status.success(), "{status}");
                self.rig.gateway_mut().start()?;
            }
            Step::FreezeGateway(time) => {
                self.freeze(time)?;
                self.rig.gateway().cont()?;
            }
            Step::KillFrozenGateway(time) => {
                self.freeze(time)?;
                self.rig.gateway_mut().restart()?;
            }
            Step::CutLinks => self.cut += self.rig.gateway().cut(&self.rig.gateway_socket())?,
            Step::TakeElsewhere(taking) => self.take_elsewhere(taking)?,
            Step::KillMetadataServer => self.cluster().mds.restart()?,
            Step::KillChunkserver(number) => {
                // Wait until the last chunkserver has returned, because two missing ones leave no
                // majority.
                self.cluster().wait_until_led()?;
                self.cluster().chunkservers[number].kill9()?;
                self.server_disks.keep_majority_without(self.rig.as_cluster_mut(), number)?;
                self.away = Some((number, None));
            }
            Step::MistakeChunkserver(number, mistake) => {
                self.cluster().wait_until_led()?;
                self.cluster().chunkservers[number].kill9()?;
                self.mistake(number, mistake, true)?;
                self.cluster().chunkservers[number].start()?;
                self.away = Some((number, Some(mistake)));
            }
            Step::StartChunkserver(number) => {
                if let Some((_, Some(mistake))) = self.away.take() {
                    self.cluster().chunkservers[number].kill9()?;
                    self.mistake(number, mistake, false)?;
                }
                self.cluster().chunkservers[number].start()?;
            }
            Step::ReplaceDisk(number) => self.rebuild(number)?,
            Step::SwapDisks(number) => self.server_disks.swap(self.rig.as_cluster_mut(), number)?,
            Step::FillDisk => {
                self.cluster().wait_until_led()?;
                self.rooms().for_each(FreeSpace::runs_short);
                self.is_full = true;
                self.server_disks.fill(&self.large, large_load::USED_BYTES)?;
            }
            Step::FreeDisk => {
                self.server_disks.free(
                    self.rig.as_cluster_mut(),
                    &self.large,
                    large_load::USED_BYTES,
                )?;
                self.is_full = false;
                self.rooms().for_each(|free_space| free_space.comes_back(Instant::now()));
            }
        }
        Ok(())
    }

    /// Replaces a disk, and checks that the new one was not filled from the logs alone.
    fn rebuild(&mut self, number: usize) -> anyhow::Result<()> {
        let cluster = self.rig.as_cluster_mut();
        self.server_disks.replace(cluster, number)?;
        let pieces = cluster.metric(number, "spline_raft_snapshot_items_received")?;
        ensure!(pieces > 0.0, "the new disk got no data by a snapshot");
        Ok(())
    }

    /// Starts a chunkserver with an error in its setup, or corrects that.
    fn mistake(&mut self, number: usize, mistake: Mistake, is_made: bool) -> anyhow::Result<()> {
        let cluster = self.rig.as_cluster_mut();
        match mistake {
            Mistake::Unmounted => self.server_disks.mount(cluster, number, None, !is_made),
            Mistake::LogUnmounted => {
                self.server_disks.mount(cluster, number, Some("raft"), !is_made)
            }
            Mistake::OtherCluster => {
                let file = cluster.dir().join(format!("chunkserver{}.toml", number + 1));
                let (own, other) = (cluster.mds_address().to_string(), self.stranger.1.clone());
                let (from, to) = if is_made { (own, other) } else { (other, own) };
                Ok(std::fs::write(&file, std::fs::read_to_string(&file)?.replace(&from, &to))?)
            }
        }
    }

    fn take_elsewhere(&mut self, taking: Seizure) -> anyhow::Result<()> {
        self.wait_until_steered()?;
        // A client that still waits for its gateway would also wait for the metadata server.
        self.wait_for_progress(1)?;
        self.cluster().wire().cut();
        let position = taking.volume;
        if let Some(name) = DISKS.get(position) {
            let load = self.loads.remove(position);
            load.threaten();
            let history = self.work_elsewhere(name, taking, || load.end_of_ownership())?;
            let load = Workload::resume(&self.exports[position], history, self.seed);
            self.loads.insert(position, load);
        } else {
            let load = self.guest_load.take().context("its volume is elsewhere")?;
            load.threaten();
            let history = self.work_elsewhere(GUEST, taking, || load.end_of_ownership())?;
            self.guest_load = Some(GuestLoad::start(&self.guest.socket, history, self.seed));
        }
        Ok(())
    }

    /// The other gateway opens a volume, serves it, and closes it. `end` waits until the clients of
    /// the first gateway get errors, and returns their history. At the end, the first gateway can
    /// open the volume again.
    fn work_elsewhere(
        &mut self,
        volume: &str,
        taking: Seizure,
        end: impl FnOnce() -> anyhow::Result<History>,
    ) -> anyhow::Result<History> {
        let cluster = self.rig.as_cluster_mut();
        let (dir, (other, socket)) = (cluster.dir().join(ELSEWHERE), &mut self.other);
        let mut export = if taking.force {
            Export::start_by_force(&dir, socket, volume)?
        } else {
            cluster.wait_until_lease_is_over(volume)?;
            Export::start(&dir, socket, volume, false)?
        };
        let history = end().context("clients of the gateway that has lost the volume")?;
        let load = Workload::resume(&export, history, self.seed);
        load.wait_for_progress(PROGRESS)?;
        match taking.killed {
            Some(Side::Old) => cluster.gateway.restart()?,
            Some(Side::New) => other.restart()?,
            None => {}
        }
        load.wait_for_progress(PROGRESS)?;
        let history = load.finish().context("clients of the gateway that has taken the volume")?;
        export.nebd.terminate(RECOVERY_LIMIT)?;
        cluster.wait_until_closed(volume)?;
        cluster.wire().repair();
        Ok(history)
    }

    /// If the metadata server answers too late, the upgrade is refused and the old gateway
    /// continues. Then the operator tries again.
    fn upgrade(&mut self) -> anyhow::Result<()> {
        self.wait_until_steered()?;
        wait_until("the upgrade", RECOVERY_LIMIT, || match self.rig.upgrade(None) {
            Err(refused) if format!("{refused:#}").contains("no metadata server answers") => {
                self.refused += 1;
                Err(refused)
            }
            outcome => Ok(Some(outcome.map(drop))),
        })?
    }

    fn freeze(&self, time: Duration) -> anyhow::Result<()> {
        self.rig.gateway().stop()?;
        // Only the duration of this step matters.
        std::thread::sleep(time);
        Ok(())
    }

    /// Waits until an operator can act, because the gateway and the metadata server listen.
    fn wait_until_steered(&mut self) -> anyhow::Result<()> {
        retry("the gateway and the metadata server to answer", || {
            self.rig.gateway_status()?;
            self.cluster().status()?;
            Ok(())
        })
    }

    /// All clients end without an error. After a restart of the whole cluster, all data is still
    /// there.
    fn finish(mut self) -> anyhow::Result<Stalls> {
        // All stop first: reading block after block takes long beside the load of the others.
        self.loads.iter().for_each(Workload::stop);
        self.guest_load.iter().for_each(GuestLoad::stop);
        let mut lanes = self.large_load.finish().context(LARGE)?;

        let mut histories = Vec::new();
        for load in self.loads.drain(..) {
            histories.push(load.finish()?);
        }
        let guest_load = self.guest_load.take().context("its volume is elsewhere")?;
        let mut of_guest = guest_load.finish().context(GUEST)?;

        for nebd in
            self.exports.iter_mut().map(|export| &mut export.nebd).chain([&mut self.guest.nebd])
        {
            nebd.kill9()?;
        }

        let cluster = self.rig.as_cluster_mut();
        cluster.restart_all()?;
        for (export, history) in self.exports.iter_mut().zip(&mut histories) {
            export.nebd.start()?;
            export.wait_until_serving()?;
            verify(&export.socket, &export.volume, history).context("after a cold start")?;
        }
        let export = self.rig.export(GUEST, false)?;
        verify(&export.socket, GUEST, &mut of_guest).context("after a cold start")?;
        lanes
            .iter_mut()
            .try_for_each(|lane| lane.verify(&self.large))
            .context("after a cold start")?;

        check_all_sound(self.rig.as_cluster_mut())?;
        Ok(self.costs.stalls())
    }
}

/// Not with a macro, because the test harness would hide the output of a successful test.
fn say(text: &str) {
    let _ = write!(std::io::stderr(), "\n{text}\n");
}

fn told(done: &[PlannedStep]) -> String {
    done.iter().map(|planned| format!("{planned}\n")).collect()
}

mod soak {
    use super::*;

    #[test]
    fn random_faults_lose_nothing() {
        let (seed, time) = (seed().expect("a seed"), soak_time(USUAL_TIME).expect("a time"));
        say(&format!("schedule: seed={seed} time={time:?} (again: SPLINE_SEED={seed})"));
        let mut fixture = Fixture::new(seed).expect("clients at work");
        let mut done = Vec::new();
        let followed = fixture.follow(Schedule::new(seed), time, &mut done);
        let (steps, cut, refused) = (done.len(), fixture.cut, fixture.refused);
        let (large_mib, no_room) =
            (fixture.large_load.written() >> 20, fixture.large_load.refused());
        if let Err(error) = followed {
            panic!("seed={seed} steps={steps}\n{}\n{error:#}", told(&done));
        }
        let stalls = fixture.finish().unwrap_or_else(|error| {
            panic!("seed={seed} steps={steps}\n{}\n{error:#}", told(&done));
        });
        say(&format!(
            "schedule: seed={seed} steps={steps} links_cut={cut} upgrades_refused={refused} \
             large_mib={large_mib} large_refused={no_room} violations=0\n\
             {stalls}"
        ));
    }
}
