//! The whole cluster in a deterministic simulation: the product's servers and the gateway's cluster
//! engine run on one thread, with simulated clocks, random numbers, networks and disks.
//!
//! `campaign` runs many seeds, each in a process of its own. For one seed, `run` draws a `plan`,
//! starts the `cluster` on the `kernel`, and lets `guest`s, the `operator` and `faults` loose on
//! it. `history` checks what was read, and `write_order`, `slot_audit` and `merge_audit` what the
//! disks get. `log_audit` checks Raft, and `stripe_audit` the making of stripes.
//!
//! `coverage` counts what was reached, and `trace` tells what happened. `interposition`
//! is the seam between the product and the kernel. Some seeds have a `file_system` in place of
//! guests, and some have tenants, one of which is an `intruder`. In seeds with small disks,
//! `ownership` counts what users own. `rdma` takes the place of libibverbs. `sick_disks` damages
//! what several disks have stored.

mod allocator;
mod campaign;
mod clock_steps;
mod cluster;
mod coverage;
mod encryption;
mod faults;
mod file_system;
mod guest;
mod history;
mod interposition;
mod intruder;
mod kernel;
mod link;
mod log_audit;
mod merge_audit;
mod operator;
mod ownership;
mod plan;
mod rdma;
mod run;
mod sectors;
mod sick_disks;
mod slot_audit;
mod stripe_audit;
mod takeovers;
mod trace;
mod volume;
mod write_order;

use clap::Parser;
use std::process::ExitCode;
use std::time::Duration;

/// Runs Spline's cluster in a deterministic simulation, with faults
#[derive(Parser)]
#[command(name = "spline-sim", after_help = EXAMPLES)]
struct Flags {
    /// Replay this seed, and print its trace
    #[arg(long, env = "SPLINE_SEED")]
    seed: Option<u64>,
    /// With --seed: print only the result, and the end of the trace if it fails
    #[arg(long)]
    quiet: bool,
    /// With --seed: also trace each request, and the debug lines of the product
    #[arg(long)]
    verbose: bool,
    /// The first of the seeds to run. Those from 4294967296 on have a file system, those from
    /// 8589934592 on a tier too, those from 12884901888 on have tenants instead, those from
    /// 17179869184 on two sites, those from 21474836480 on small disks, those from 25769803776 on
    /// erasure coding, those from 30064771072 on RDMA, those from 34359738368 on sick disks, and
    /// those from 38654705664 on restores [default: a random one, and all kinds]
    #[arg(long, value_name = "SEED")]
    first: Option<u64>,
    /// Run so many seeds, however long that takes
    #[arg(long, value_name = "COUNT")]
    seeds: Option<u64>,
    /// Run seeds for so long
    #[arg(long, default_value_t = 300, conflicts_with = "seeds")]
    seconds: u64,
    /// Seeds that run at once [default: one for each CPU]
    #[arg(long, value_name = "COUNT", value_parser = clap::value_parser!(u16).range(1..))]
    jobs: Option<u16>,
    /// Go on after a seed has failed
    #[arg(long)]
    keep_going: bool,
}

const EXAMPLES: &str = "Examples:\n  spline-sim --seconds 3600\n  spline-sim --seed 1234 | less\n\n\
                        Exits with 1 if a seed fails, or if a fault or a rare path \
                        was never reached.";

fn main() -> ExitCode {
    let flags = Flags::parse();
    if let Some(seed) = flags.seed {
        let detail = match (flags.quiet, flags.verbose) {
            (true, _) => trace::Detail::Result,
            (_, true) => trace::Detail::Requests,
            _ => trace::Detail::Events,
        };
        run::simulate(seed, detail);
    }

    let first = flags.first.unwrap_or_else(|| rand::random::<u32>().into());
    let cpus = std::thread::available_parallelism().map_or(1, usize::from);
    campaign::Campaign {
        seeds: first..first.saturating_add(flags.seeds.unwrap_or(u64::MAX)),
        mixes: flags.first.is_none(),
        limit: flags.seeds.map_or(Duration::from_secs(flags.seconds), |_| Duration::MAX),
        jobs: flags.jobs.map_or(cpus, usize::from),
        keeps_going: flags.keep_going,
    }
    .run()
}
