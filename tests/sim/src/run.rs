//! One seed from beginning to end, and the checks of liveness.

use crate::cluster::{Cluster, Role, block_on, direct};
use crate::faults::{Fault, Faults};
use crate::kernel::{self, HostId, SHARED_DIR};
use crate::operator::{self, Progress, Step};
use crate::ownership::SMALL_CAPACITY;
use crate::plan::{FIRST_TENANT_SEED, Plan, one_of};
use crate::trace::{self, Detail};
use crate::{allocator, clock_steps, coverage, encryption, log_audit, sectors, write_order};
use std::hash::Hasher;
use std::rc::Rc;
use std::time::Duration;

/// Every request must be answered within this time after its start, or after the last fault if
/// faults may hit a majority or its guest's machine.
const REQUEST_LIMIT: Duration = Duration::from_secs(20);
/// The operator must have finished within this time after the last fault: the cluster is healthy
/// again, tasks have ended and space has come back.
const END_LIMIT: Duration = Duration::from_secs(300);
/// Real seconds after which the process is killed: some thread runs without ever waiting.
const REAL_SECONDS_MAX: u32 = 280;

/// Runs a seed, prints the result, and exits.
pub(crate) fn simulate(seed: u64, detail: Detail) -> ! {
    // SAFETY: there is only one thread so far.
    unsafe {
        libc::alarm(REAL_SECONDS_MAX);
        // The backtrace of an error would read this program's file.
        std::env::set_var("RUST_LIB_BACKTRACE", "0");
        // Each look for a key would try one more file.
        std::env::remove_var("CREDENTIALS_DIRECTORY");
        // Simulated threads never run at once, so one arena serves them all.
        libc::mallopt(libc::M_ARENA_MAX, 1);
        allocator::begin();
    }
    trace::install(seed, detail);
    if Plan::has_encryption(seed) || seed >= FIRST_TENANT_SEED {
        encryption::make_keys_repeat();
    }

    kernel::run(seed, move || {
        let cluster = set_up(seed);
        let progress = Rc::<Progress>::default();
        let (watched, seen) = (Rc::clone(&cluster), Rc::clone(&progress));
        direct(move || watch(&watched, &seen));

        let capacity = if cluster.plan.has_small_standby() { SMALL_CAPACITY } else { "0" };
        let standby = Plan { capacity, ..cluster.plan.clone() };
        let second = standby.has_sites.then(|| Cluster::start(standby, "b-"));
        let all = Vec::from_iter([Rc::clone(&cluster)].into_iter().chain(second));
        all.iter().for_each(|cluster| log_audit::watch(cluster));
        let disturbed = all.clone();
        let begin_faults =
            move || disturbed.into_iter().for_each(|it| direct(move || disturb(seed, &it)));
        match &all[..] {
            [a, b] => block_on(operator::sites::run([a, b], progress, begin_faults)),
            _ => block_on(operator::run(Rc::clone(&cluster), progress, begin_faults)),
        }
        all.iter().for_each(|cluster| check_metrics(cluster));
        check_write_order(&cluster);
        check_uploads(&cluster.plan);

        coverage::add(coverage::SIMULATED_MILLIS, kernel::now().as_millis() as u64);
        let hash = kernel::with(|kernel| kernel.hash.finish());
        trace::pass(&format!("{}\npassed seed={seed} hash={hash:#018x}", coverage::report()))
    });
    unreachable!("the watchdog never ends")
}

fn set_up(seed: u64) -> Rc<Cluster> {
    let plan = Plan::draw(seed);
    trace::event(format_args!("{plan:?}"));

    let micros = |choices| Duration::from_micros(one_of(choices));
    let (threads, packets) = (micros(&[10, 50, 400]), micros(&[50, 300, 2000]));
    let window = one_of(&[32 << 10, 256 << 10, 4 << 20]);
    kernel::with(|kernel| {
        kernel.scheduler.delay_max = threads;
        (kernel.network.delay_max, kernel.network.window) = (packets, window);
        kernel.disk(HostId::DIRECTOR).install(&format!("{SHARED_DIR}/mounted"), b"");
    });
    if plan.encrypts && !plan.whole_blocks {
        sectors::halve();
    }

    // The simulated kernel does not tell who owns a socket, so local connections would be refused.
    spline_trust::install(spline_trust::Trust::simulated(Default::default()));

    if plan.has_rdma {
        crate::rdma::install();
    }
    let cluster = Cluster::start(plan, "");
    if cluster.plan.encrypts {
        let roles = [Role::Gateway, Role::FileServer, Role::Mount];
        let writers = roles.into_iter().flat_map(|role| cluster.with_role(role));
        writers.map(|node| node.host).chain([HostId::DIRECTOR]).for_each(encryption::install_key);
    }
    cluster
}

fn disturb(seed: u64, cluster: &Rc<Cluster>) {
    let faults = Faults::start(cluster);
    clock_steps::start(seed, cluster);
    kernel::sleep(cluster.plan.duration);
    faults.end();

    trace::event("there are no more faults");
    cluster.calm_since.set(Some(kernel::now()));
}

/// Ends the run if a guest or the operator waits for too long.
fn watch(cluster: &Cluster, progress: &Progress) {
    let space = || cluster.describe_space();
    loop {
        kernel::sleep(Duration::from_secs(1));
        let (now, calm_since) = (kernel::now(), cluster.calm_since.get());

        for guest in progress.guests.borrow().iter().filter(|guest| guest.is_owed_answers()) {
            let owed_since =
                if cluster.is_spared(&guest.node) { Some(Duration::ZERO) } else { calm_since };
            if let Some(((request, start), since)) = guest.oldest_request().zip(owed_since)
                && now > start.max(since) + REQUEST_LIMIT
            {
                trace::violation(
                    "liveness",
                    format!("{} waits since {start:.3?} for {request}{}", guest.name, space()),
                );
            }
        }

        // Before the faults have ended, this limits the set-up.
        if now > calm_since.unwrap_or(cluster.plan.duration) + END_LIMIT {
            trace::violation(
                "liveness",
                format!("the operator waits to {:?}{}", progress.waits.borrow(), space()),
            );
        }
    }
}

/// Servers repair much by themselves, which would hide a lost sync. So what a sound disk never
/// causes must not have happened at all.
fn check_metrics(cluster: &Cluster) {
    const DAMAGED: &str = "spline_chunkserver_checksum_errors_total";
    const DIFFERING: &str = "spline_chunkserver_differing_chunks_total";
    const LOST: &str = "spline_chunkserver_lost_chunks_total";
    const ENDED: &str = "spline_raft_replicas_ended_total";
    const PROTOCOL: &str = "spline_fileserver_protocol_errors_total";

    let is_sound = |role| cluster.with_role(role).all(|node| !node.has_bad_disk.get());
    let has_sound_data = is_sound(Role::Chunkserver);
    if has_sound_data && is_sound(Role::Mds) && coverage::count(coverage::DAMAGED_LOG.0) > 0 {
        trace::violation("damage", "a log was found damaged, with sound disks");
    }
    // A replica transfer copies blocks that a crash has torn if it can not wait, and damage that it
    // cannot repair in time. Its receiver then repairs them.
    let is_torn = coverage::count(coverage::EARLY_TRANSFER.0) > 0;
    let may_spread = is_torn || (!has_sound_data && coverage::count(coverage::SENT_DAMAGE.0) > 0);

    let all: Vec<_> = cluster.nodes().iter().map(|node| (node, node.collect_metrics())).collect();
    for (node, metrics) in all {
        let mut impossible = Vec::from_iter((has_sound_data && !is_torn).then_some(DIFFERING));
        if !node.has_bad_disk.get() {
            impossible.extend([LOST, PROTOCOL]);
            impossible.extend((!may_spread).then_some(DAMAGED));
            // A server that stops does not wait for space.
            impossible.extend((!node.has_been_full.get()).then_some(ENDED));
        }

        let has_grown = |series: &&str| metrics.iter().any(|metrics| metrics.sum(series) > 0);
        if let Some(symptom) = impossible.into_iter().find(has_grown) {
            let name = &node.name;
            trace::violation(
                "damage",
                format!("{symptom} has grown on {name}, whose disk is sound"),
            );
        }
    }
}

/// Follows [`check_metrics`], which counts the paths.
fn check_write_order(cluster: &Cluster) {
    let has_copied = coverage::count("path.transferred_item") + coverage::count("path.repair") > 0;
    for node in cluster.with_role(Role::Chunkserver).filter(|_| !has_copied) {
        coverage::add("check.write_order", 1);
        if let Some(tag) = write_order::early_write(node.host) {
            trace::violation("log_before_chunk", format!("{tag:?} on {}", node.name));
        }
    }
}

/// Follows [`check_metrics`]. A listing repairs what it finds, and would hide an upload that the
/// journal lacks. Only a server that was held up, or a volume that went back, may cause that.
fn check_uploads(plan: &Plan) {
    let causes = [Step::RollBack, Step::BackUp, Step::StallStore, Step::RestoreMetadata];
    let has_cause = causes.iter().any(|step| plan.volume_steps.contains(step))
        || [Fault::Pause, Fault::Suspension].iter().any(|fault| plan.faults.contains(fault));
    if !has_cause && coverage::count(coverage::UNKNOWN_OBJECT) > 0 {
        trace::violation("space_comes_back", "the store has had an object that the rows lack");
    }
}
