//! Runs many seeds, and sums up what they have reached. Each has a process of its own, so that no
//! static variable carries anything from one to the next.

use crate::coverage;
use crate::plan::{
    FIRST_CODING_SEED, FIRST_FILE_SYSTEM_SEED, FIRST_MIRROR_SEED, FIRST_RDMA_SEED,
    FIRST_RESTORE_SEED, FIRST_SICK_DISK_SEED, FIRST_SMALL_DISK_SEED, FIRST_TENANT_SEED,
    FIRST_TIER_SEED,
};
use spline_types::lock::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::process::{Command, ExitCode};
use std::time::{Duration, Instant};

const PROGRESS_EVERY: Duration = Duration::from_secs(30);
/// Of so many seeds of a mixed campaign, one is from each range that has a subject of its own.
/// No plan depends on this factor.
const MIXED_SEEDS: u64 = 7;
/// Of those that are left, one of so many has erasure coding, and another RDMA.
const CODING_SEEDS: u64 = 2 * MIXED_SEEDS;
/// Of the rest, one of so many has sick disks, and another restores.
const SICK_DISK_SEEDS: u64 = 2 * CODING_SEEDS;
/// Without huge pages and a heap that never shrinks, page faults take a third of a run's time.
const MALLOC_TUNABLES: &str = "glibc.malloc.hugetlb=1:glibc.malloc.top_pad=0x1000000:\
                               glibc.malloc.mmap_threshold=0x40000000:\
                               glibc.malloc.trim_threshold=0x40000000:\
                               glibc.malloc.tcache_count=100";

pub(crate) struct Campaign {
    pub(crate) seeds: Range<u64>,
    /// Some of them are replaced by seeds with a file system.
    pub(crate) mixes: bool,
    /// No seed begins after this time.
    pub(crate) limit: Duration,
    pub(crate) jobs: usize,
    pub(crate) keeps_going: bool,
}

#[derive(Default)]
struct Tally {
    passed: u64,
    failed: Vec<u64>,
    /// What the seeds that passed have taken together.
    real_time: Duration,
    counts: BTreeMap<String, u64>,
    reports: u32,
}

impl Campaign {
    pub(crate) fn run(self) -> ExitCode {
        println!("seeds from {} on, {} at once", self.seeds.start, self.jobs);
        let seeds = self.seeds.clone().map(|seed| match seed % MIXED_SEEDS {
            0 if self.mixes => FIRST_FILE_SYSTEM_SEED + seed,
            1 if self.mixes => FIRST_TIER_SEED + seed,
            2 if self.mixes => FIRST_TENANT_SEED + seed,
            3 if self.mixes => FIRST_MIRROR_SEED + seed,
            4 if self.mixes => FIRST_SMALL_DISK_SEED + seed,
            5 if self.mixes && seed % CODING_SEEDS == 5 => FIRST_CODING_SEED + seed / CODING_SEEDS,
            6 if self.mixes && seed % CODING_SEEDS == 6 => FIRST_RDMA_SEED + seed / CODING_SEEDS,
            5 if self.mixes && seed % SICK_DISK_SEEDS == 12 => {
                FIRST_SICK_DISK_SEED + seed / SICK_DISK_SEEDS
            }
            6 if self.mixes && seed % SICK_DISK_SEEDS == 13 => {
                FIRST_RESTORE_SEED + seed / SICK_DISK_SEEDS
            }
            _ => seed,
        });
        let (started, seeds) = (Instant::now(), Mutex::new(seeds));
        let shared = Mutex::new(Tally::default());
        let tally = || shared.lock();
        let next = || {
            let goes_on = self.keeps_going || tally().failed.is_empty();
            seeds.lock().next().filter(|_| goes_on && started.elapsed() < self.limit)
        };

        std::thread::scope(|scope| {
            for _ in 0..self.jobs {
                scope.spawn(|| {
                    while let Some(seed) = next() {
                        let began = Instant::now();
                        let outcome = replay(seed);
                        tally().add(seed, outcome, began.elapsed(), started.elapsed());
                    }
                });
            }
        });
        tally().conclude(&self.required())
    }

    /// The counts that must be above zero at the end.
    fn required(&self) -> BTreeSet<String> {
        if self.seeds.start >= FIRST_RESTORE_SEED {
            return coverage::required_of_restores().collect();
        }
        if self.seeds.start >= FIRST_SICK_DISK_SEED {
            return coverage::required_of_sick_disks().collect();
        }
        if self.seeds.start >= FIRST_RDMA_SEED {
            return coverage::required_of_rdma().collect();
        }
        if self.seeds.start >= FIRST_CODING_SEED {
            return coverage::required_of_coding().collect();
        }
        if self.seeds.start >= FIRST_SMALL_DISK_SEED {
            return coverage::required_of_small_disks().collect();
        }
        if self.seeds.start >= FIRST_MIRROR_SEED {
            return coverage::required_of_mirrors().collect();
        }
        if self.seeds.start >= FIRST_TENANT_SEED {
            return coverage::required_of_tenants().collect();
        }

        let mut all = BTreeSet::from_iter(
            coverage::required_of_tenants()
                .chain(coverage::required_of_mirrors())
                .chain(coverage::required_of_small_disks())
                .chain(coverage::required_of_coding())
                .chain(coverage::required_of_rdma())
                .chain(coverage::required_of_sick_disks())
                .chain(coverage::required_of_restores())
                .filter(|_| self.mixes),
        );
        if self.seeds.start < FIRST_FILE_SYSTEM_SEED {
            all.extend(coverage::required_of_volumes());
        }
        if self.seeds.start >= FIRST_FILE_SYSTEM_SEED || self.mixes {
            all.extend(coverage::required_of_file_systems());
        }
        if self.seeds.start >= FIRST_TIER_SEED || self.mixes {
            all.extend(coverage::required_of_tiers());
        }
        all
    }
}

/// Returns what a seed has printed, as an error if it failed.
fn replay(seed: u64) -> Result<String, String> {
    let program = std::env::current_exe().map_err(|error| error.to_string())?;
    let mut command = Command::new(program);
    command.args(["--quiet", "--seed", &seed.to_string()]).env("GLIBC_TUNABLES", MALLOC_TUNABLES);
    let ran = command.output();
    let ran = ran.map_err(|error| format!("could not start: {error}"))?;

    let text = String::from_utf8_lossy(&[ran.stdout, ran.stderr].concat()).into_owned();
    if ran.status.success() { Ok(text) } else { Err(format!("{text}{}", ran.status)) }
}

impl Tally {
    fn add(&mut self, seed: u64, outcome: Result<String, String>, took: Duration, now: Duration) {
        match outcome {
            Ok(text) => {
                self.passed += 1;
                self.real_time += took;
                for (name, count) in text.split_whitespace().filter_map(|it| it.split_once('=')) {
                    if let Ok(count) = count.parse::<u64>() {
                        let sum = self.counts.entry(name.to_owned()).or_default();
                        *sum = sum.wrapping_add(count);
                    }
                }
            }
            Err(text) => {
                // Another build may take another course.
                let program = std::env::args().next().unwrap_or_default();
                println!("{text}\nreplay it: {program} --seed {seed}\n");
                self.failed.push(seed);
            }
        }

        if now > PROGRESS_EVERY * (self.reports + 1) {
            self.reports += 1;
            println!("{} s: {}", now.as_secs(), self.summary());
        }
    }

    fn count(&self, name: &str) -> u64 {
        self.counts.get(name).copied().unwrap_or(0)
    }

    fn summary(&self) -> String {
        let simulated = Duration::from_millis(self.count(coverage::SIMULATED_MILLIS));
        format!(
            "{} seeds passed, {} failed; {:.1} simulated hours, {:.0} times real time",
            self.passed,
            self.failed.len(),
            simulated.as_secs_f64() / 3600.0,
            simulated.div_duration_f64(self.real_time.max(Duration::from_millis(1))),
        )
    }

    fn conclude(&self, required: &BTreeSet<String>) -> ExitCode {
        if !self.failed.is_empty() {
            println!("{}\nfailed seeds: {:?}", self.summary(), self.failed);
            return ExitCode::FAILURE;
        }

        for name in required {
            println!("{:>12} {name}", self.count(name));
        }
        println!("{}", self.summary());

        let missed: Vec<_> =
            required.iter().map(String::as_str).filter(|name| self.count(name) == 0).collect();
        if missed.is_empty() {
            return ExitCode::SUCCESS;
        }
        println!("never reached, run more seeds: {}", missed.join(" "));
        ExitCode::FAILURE
    }
}
