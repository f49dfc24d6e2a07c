//! An endless sequence of random faults, determined by a seed.
//!
//! Called by the test that executes the steps. Has no side effects. At most one chunkserver is
//! away at a time, and not for long. So there is always a majority, except for some seconds while
//! two disks are swapped, and every request is answered in the end. One disk is full at times,
//! while other faults go on.

use crate::workload::Wait;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use spline_harness::Stalls;
use std::fmt;
use std::time::{Duration, Instant};

/// Chunkservers of the cluster.
const CHUNKSERVERS: usize = 3;
/// A killed chunkserver is started again after at most this many steps.
const AWAY_STEPS_MAX: usize = 4;
/// A full disk gets room after at most this many steps, as soon as no chunkserver is away.
const FULL_STEPS_MAX: usize = 4;
/// Most answers to wait for between two steps.
const ANSWERS_MAX: u64 = 120;
/// Longest normal suspension, milliseconds. Requests are in flight all the time.
const FREEZE_MS_MAX: u64 = 1500;
/// Lease of the cluster's sessions.
pub const LEASE: &str = "3s";
/// A suspension that is longer than the lease.
const LONG_FREEZE: Duration = Duration::from_secs(5);
/// Volumes of the gateway that the other gateway may take.
const VOLUMES: usize = 3;

/// A step of the schedule.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Step {
    /// The gateway is upgraded.
    Upgrade,
    /// The gateway is killed and started again.
    KillGateway,
    /// The gateway is stopped with SIGTERM and started again.
    StopGateway,
    /// The gateway is suspended for this time.
    FreezeGateway(Duration),
    /// The gateway is suspended for this time, then killed and started again, as a watchdog does.
    KillFrozenGateway(Duration),
    /// Every connection between nebds and the gateway is cut.
    CutLinks,
    /// The gateway is cut off from the metadata server, and another gateway opens one of its
    /// volumes and uses it. At the end, the first gateway has the volume again.
    TakeElsewhere(Seizure),
    /// The metadata server is killed and started again.
    KillMetadataServer,
    /// A chunkserver is killed.
    KillChunkserver(usize),
    /// A chunkserver is killed, and started with an error.
    MistakeChunkserver(usize, Mistake),
    /// The chunkserver that is down is started without an error.
    StartChunkserver(usize),
    /// A chunkserver gets a new disk. The old one is declared lost, and the new one is filled.
    ReplaceDisk(usize),
    /// This chunkserver and the next one swap their disks.
    SwapDisks(usize),
    /// The disk of a chunkserver is filled until writes are refused.
    FillDisk,
    /// The full disk gets room again.
    FreeDisk,
}

/// Errors in the setup of a chunkserver.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Mistake {
    /// Its disk is not mounted.
    Unmounted,
    /// The disk of its log is not mounted.
    LogUnmounted,
    /// It has the address of another cluster's metadata server.
    OtherCluster,
}

impl Mistake {
    /// All errors.
    pub const ALL: [Self; 3] = [Self::Unmounted, Self::LogUnmounted, Self::OtherCluster];
}

/// How another gateway takes a volume.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Seizure {
    /// The volume.
    pub volume: usize,
    /// By force, while the lease is valid.
    pub force: bool,
    /// This gateway is killed and started again while the other one has the volume.
    pub killed: Option<Side>,
}

/// One of two gateways.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Side {
    /// The gateway that had the volume.
    Old,
    /// The gateway that has taken it.
    New,
}

impl Step {
    /// The kind of the step, for the table of results.
    pub const fn kind(self) -> &'static str {
        match self {
            Self::Upgrade => "gateway upgraded",
            Self::KillGateway => "gateway killed",
            Self::StopGateway => "gateway stopped and started",
            Self::FreezeGateway(_) => "gateway frozen",
            Self::KillFrozenGateway(_) => "gateway frozen and killed",
            Self::CutLinks => "links cut",
            Self::TakeElsewhere(_) => "volume taken elsewhere",
            Self::KillMetadataServer => "metadata server killed",
            Self::KillChunkserver(_) => "chunkserver killed",
            Self::MistakeChunkserver(..) => "chunkserver started by mistake",
            Self::ReplaceDisk(_) => "disk replaced",
            Self::SwapDisks(_) => "disks swapped",
            Self::FillDisk => "disk filled",
            Self::FreeDisk => "disk freed",
            Self::StartChunkserver(_) => "chunkserver started",
        }
    }
}

/// A step and its time.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct PlannedStep {
    /// The number of answers that each client gets first; 0: the step follows the previous one at
    /// once.
    pub answers: u64,
    /// What happens then.
    pub step: Step,
}

impl fmt::Display for PlannedStep {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "after {} answers: {:?}", self.answers, self.step)
    }
}

/// The cost of each step: the longest wait of a client that fell mostly between this step and the
/// next one. If two steps happen at once, their common cost counts for the second one.
#[derive(Debug, Default)]
pub struct Costs(Vec<(Instant, Step, Duration)>);

impl Costs {
    /// Records the start of a step.
    pub fn begin(&mut self, at: Instant, step: Step) {
        self.0.push((at, step, Duration::ZERO));
    }

    /// Records that a client has waited.
    pub fn add(&mut self, wait: Wait) {
        let mut next = wait.since + wait.time;
        let mut most = (Duration::ZERO, None);
        for (at, _, cost) in self.0.iter_mut().rev() {
            let shared = next.saturating_duration_since(wait.since.max(*at));
            if shared > most.0 {
                most = (shared, Some(cost));
            }
            next = next.min(*at);
            if *at <= wait.since {
                break;
            }
        }
        if let Some(cost) = most.1 {
            *cost = wait.time.max(*cost);
        }
    }

    /// The costs by kind of step.
    pub fn stalls(&self) -> Stalls {
        let mut stalls = Stalls::default();
        for (_, step, longest) in &self.0 {
            stalls.add(step.kind(), *longest);
        }
        stalls
    }
}

/// The steps for a seed.
#[derive(Debug)]
pub struct Schedule {
    random: StdRng,
    /// The chunkserver that is down, and for how many more steps it may stay so.
    away: Option<(usize, usize)>,
    /// For how many more steps a disk stays full.
    full: Option<usize>,
}

impl Schedule {
    /// The schedule for `seed`, which is always the same.
    pub fn new(seed: u64) -> Self {
        Self { random: StdRng::seed_from_u64(seed), away: None, full: None }
    }

    fn step(&mut self) -> Step {
        match &mut self.full {
            Some(0) => {
                return self
                    .away
                    .map_or(Step::FreeDisk, |(number, _)| Step::StartChunkserver(number));
            }
            Some(left) => *left -= 1,
            None => {}
        }
        match &mut self.away {
            Some((number, 0)) => return Step::StartChunkserver(*number),
            Some((_, left)) => *left -= 1,
            None => {}
        }
        match self.random.random_range(0..17) {
            0..=2 => Step::Upgrade,
            3..=4 => Step::KillGateway,
            5 => Step::StopGateway,
            6 => Step::FreezeGateway(self.freeze()),
            7 => Step::KillFrozenGateway(self.freeze()),
            8 => Step::CutLinks,
            9 => Step::KillMetadataServer,
            // A guest could not tell a lost session from a full disk.
            10 if self.full.is_none() => Step::TakeElsewhere(self.taking()),
            _ => match self.away {
                Some((number, _)) => Step::StartChunkserver(number),
                None => self.harm(),
            },
        }
    }

    fn harm(&mut self) -> Step {
        let number = self.random.random_range(0..CHUNKSERVERS);
        match self.random.random_range(0..13) {
            // A full disk has no room for the empty directory that stands for a missing one.
            mistake @ 0..=2 if self.full.is_none() => {
                Step::MistakeChunkserver(number, Mistake::ALL[mistake])
            }
            3..=4 => Step::ReplaceDisk(number),
            5 => Step::SwapDisks(number),
            6..=8 if self.full.is_none() => Step::FillDisk,
            _ => Step::KillChunkserver(number),
        }
    }

    fn taking(&mut self) -> Seizure {
        let killed = match self.random.random_range(0..4) {
            0 => Some(Side::Old),
            1 => Some(Side::New),
            _ => None,
        };
        Seizure {
            volume: self.random.random_range(0..VOLUMES),
            force: self.random.random(),
            killed,
        }
    }

    fn freeze(&mut self) -> Duration {
        if self.random.random_range(0..16) == 0 {
            return LONG_FREEZE;
        }
        Duration::from_millis(self.random.random_range(10..=FREEZE_MS_MAX))
    }
}

impl Iterator for Schedule {
    type Item = PlannedStep;

    fn next(&mut self) -> Option<PlannedStep> {
        let at_once = self.random.random_range(0..4) == 0;
        let answers = if at_once { 0 } else { self.random.random_range(1..=ANSWERS_MAX) };
        let step = self.step();
        match step {
            Step::KillChunkserver(number) | Step::MistakeChunkserver(number, _) => {
                self.away = Some((number, AWAY_STEPS_MAX));
            }
            Step::StartChunkserver(_) => self.away = None,
            Step::FillDisk => self.full = Some(self.random.random_range(0..=FULL_STEPS_MAX)),
            Step::FreeDisk => self.full = None,
            _ => {}
        }
        Some(PlannedStep { answers, step })
    }
}

#[cfg(test)]
mod tests;
