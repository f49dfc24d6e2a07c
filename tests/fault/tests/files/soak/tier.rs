//! Tiers under load and faults, with a real S3 server behind a faulty proxy.

use crate::fixture::{Fixture, spline, start_cluster};
use crate::loads::{Load, Script};
use crate::tiered::{TURN_ON, usage};
use anyhow::{Context, Result, ensure};
use spline_fault::operator::ensure_refused;
use spline_fault::workload::RECOVERY_LIMIT;
use spline_harness::s3::{self, BUCKET, Fault, Proxy, SECRET_KEY, Server};
use spline_harness::{Process, metrics, rounds, seed, wait_calmly};

/// In the first line of a request: for any object of a tier, and for one with data.
const TIER: &str = "/tier-";
const DATA: &str = "-1 HTTP";
const SERVER_KIB_MAX: u64 = 768 << 10;

/// fsx never rests, so it is stopped again and again until its files are cold.
const FSX: Script = Script {
    name: "fsx",
    text: concat!(
        "\nsettings='",
        env!("CARGO_MANIFEST_DIR"),
        r#"/tests/files/soak'
        # A stop can cut sendfile short, and fsx would then wait for the rest for ever.
        for name in fsx fsx-large; do grep -v ^sendfile $settings/$name.toml >$name.toml; done
        # After a failure, a stopped fsx would keep the output of this script open.
        trap 'pkill -KILL -P $$ -x fsx || true' EXIT
        # dd must find the files even if fsx is stopped before it has created them.
        touch $A/file{1..5}

        for n in 1 2 3 4; do fsx -N 300 -S $ROUND$n -P . -f fsx.toml $A/file$n & done
        fsx -N 100 -S $ROUND -P . -f fsx-large.toml $A/file5 &
        all=$(jobs -p)
        set +x
        while sleep 0.3; pkill -STOP -P $$ -x fsx; do
            sleep 4
            for file in $A/file?; do dd if=$file iflag=nocache count=0 status=none; done
            pkill -CONT -P $$ -x fsx || true
        done
        set -x
        for fsx in $all; do wait $fsx; done
        for n in 1 2 3 4 5; do cmp $A/file$n $B/file$n; done"#
    ),
};

/// A tree with a local twin, in which most objects become sparse.
const TREE: Script = Script {
    name: "tree",
    text: r#"
        mkdir -p twin
        set +x
        for _ in {1..30}; do
            name=$((RANDOM % 60)) offset=$((RANDOM * (RANDOM % 40)))
            head -c $((RANDOM * (1 + RANDOM % 20))) /dev/urandom >part
            for file in {twin,$A}/$name; do case $((offset % 7)) in
                0) rm -f $file ;;
                1) truncate -s $offset $file ;;
                2 | 3) cp part $file ;;
                *) dd if=part of=$file bs=1M seek=$offset oflag=seek_bytes conv=notrunc status=none ;;
            esac done
        done
        set -x
        sleep 5
        diff -r twin $B"#,
};

struct Tiered {
    fixture: Fixture,
    proxy: Proxy,
    _worker: Process,
    _server: Server,
}

impl Tiered {
    fn start() -> Result<Self> {
        let (server, cluster, keys) =
            (Server::start()?, start_cluster()?, s3::keys("cold", SECRET_KEY));
        let (proxy, worker) = (Proxy::start(server.address)?, cluster.start_worker(&keys)?);
        let endpoint = format!("--endpoint http://{}", proxy.address);
        spline(&cluster, &format!("backup store add cold s3://{BUCKET}/cold {endpoint}"))?;

        let fixture = Fixture::with_server(cluster, "", &keys)?;
        spline(&fixture.cluster, TURN_ON)?;
        Ok(Self { fixture, proxy, _worker: worker, _server: server })
    }

    /// Kills the file server while a request is on its way, or just after the store has got it.
    fn kill_in(
        &mut self,
        method: &'static str,
        pattern: &'static str,
        is_late: bool,
    ) -> Result<()> {
        self.proxy.hold(method, pattern);
        let held = self.proxy.held().with_context(|| format!("{method} {pattern}"))?;
        let held = is_late.then_some(held);
        self.fixture.server.restart()?;
        drop(held);
        Ok(())
    }

    fn wait_for_only_needed_objects(&self) -> Result<()> {
        wait_calmly("needless objects to go", 2 * RECOVERY_LIMIT, || {
            let (usage, stored) = (usage(&self.fixture.cluster)?, self.proxy.objects(TIER) as u64);
            let is_compact = usage.hot_bytes == 0 && 2 * usage.dead_bytes <= usage.stored_bytes;
            // One is the owner mark.
            ensure!(is_compact && stored == usage.objects + 1, "{usage:?} stored={stored}");
            println!("{usage:?}");
            Ok(Some(()))
        })
    }
}

#[test]
fn fsx_and_a_tree_survive_a_faulty_s3_store_and_kills_in_each_step() -> Result<()> {
    /// On a busy machine, the loads need longer to leave something to compact.
    const EXTRA_ROUNDS_MAX: usize = 10;

    let (mut tiered, seed) = (Tiered::start()?, seed()?);
    println!("SPLINE_SEED={seed}");
    tiered.proxy.begin_faults(seed);
    let loads = vec![Load::start(&tiered.fixture, FSX)?, Load::start(&tiered.fixture, TREE)?];

    let steps =
        [("PUT", DATA), ("GET", DATA), ("DELETE", DATA), ("GET", "/owner"), ("GET", "range:")];
    let (mut kills, mut read_bytes, mut compactions) = (0, 0.0, 0.0);
    for round in 0..2 * rounds(2) + EXTRA_ROUNDS_MAX {
        if round >= 2 * rounds(2) && compactions > 0.0 {
            break;
        }
        for (method, pattern) in steps.into_iter().filter(|_| !loads.iter().any(Load::has_failed)) {
            let count = |name| {
                metrics::sum(
                    tiered.fixture.metrics,
                    &format!("spline_fileserver_tier_{name}_total"),
                )
            };
            // Each server gets so far that it has read cold data.
            read_bytes += wait_calmly("a cold read", RECOVERY_LIMIT, || {
                Ok(Some(count("read_bytes")?)
                    .filter(|bytes| *bytes > 0.0 || loads.iter().any(Load::has_failed)))
            })?;
            compactions += count("compactions")?;
            tiered.kill_in(method, pattern, round % 2 == 0)?;
            kills += 1;
        }
    }
    Load::finish_all(loads)?;
    println!("kills={kills} cold_read_bytes={read_bytes} compactions={compactions}");
    ensure!(compactions > 0.0);

    tiered.kill_in("GET", "tier-", false)?;
    let missed = tiered.proxy.end_faults()?;
    ensure!(missed.iter().all(|fault| *fault == Fault::Unfinished), "never happened: {missed:?}");
    tiered.wait_for_only_needed_objects()?;
    spline(&tiered.fixture.cluster, "fs check shared --data")?;

    tiered.proxy.begin_faults(seed);
    tiered.fixture.make_cold()?;
    tiered.proxy.hold("GET", DATA);
    spline(&tiered.fixture.cluster, "fs tier shared --off --no-wait")?;
    let held = tiered.proxy.held()?;
    tiered.fixture.server.restart()?;
    drop(held);
    spline(&tiered.fixture.cluster, "fs tier shared --off")?;
    tiered.proxy.end_faults()?;

    wait_calmly("an empty store", 2 * RECOVERY_LIMIT, || {
        Ok((tiered.proxy.objects(TIER) <= 1).then_some(()))
    })?;
    let root = tiered.fixture.a.path().join("tree");
    crate::fixture::shell(tiered.fixture.cluster.dir(), &format!("diff -r tree/twin {root:?}"))?;
    tiered.fixture.finish()
}

#[test]
fn an_s3_store_that_is_full_archived_or_silent_hinders_only_cold_data() -> Result<()> {
    const HOT: &str = "seq 50000 >$A/hot; sync $A/hot; seq 50000 | cmp $B/hot; ls -l $B";
    let Tiered { mut fixture, proxy, _worker, _server } = Tiered::start()?;
    let dir = fixture.directory("dir")?;
    dir.shell("head -c 40M /dev/urandom >cold; cp cold $A")?;
    fixture.make_cold()?;

    proxy.during(Fault::Archived, DATA, usize::MAX, || {
        dir.shell(&format!("fails 'Input/output error' cat $B/cold; {HOT}"))?;
        ensure_refused(&fixture.cluster, &["fs", "check", "shared", "--data"], "/dir/cold")?;
        fixture.wait_for_warning("archive")
    })?;

    proxy.during(Fault::Full, TIER, usize::MAX, || {
        dir.shell(&format!("{HOT}; cmp cold $B/cold"))?;
        fixture.wait_for_warning("full")?;
        dir.shell("fails 'No space left' dd if=/dev/zero of=$A/large bs=1M; rm $A/large")
    })?;

    fixture.make_cold()?;
    let reader = proxy.during(Fault::Silent, TIER, usize::MAX, || {
        dir.shell("rm $A/hot")?;
        let local = dir.clone();
        let reader = std::thread::spawn(move || local.shell("cmp cold $B/cold"));
        fixture.wait_for_warning("does not answer")?;
        dir.swapped().shell(HOT)?;
        ensure!(!reader.is_finished());
        Ok(reader)
    })?;
    reader.join().expect("no panic")?;
    fixture.finish()
}

#[test]
fn the_store_holds_at_most_twice_the_live_bytes_after_random_overwrites() -> Result<()> {
    const LIVE_BYTES: u64 = 128 << 20;
    let mut fixture = Fixture::start()?;
    let _worker = fixture.cluster.start_worker("")?;
    let (store, dir) = (fixture.cluster.add_store("cold")?, fixture.directory("dir")?);
    spline(&fixture.cluster, TURN_ON)?;

    dir.shell(&format!("head -c {LIVE_BYTES} /dev/urandom >twin; cp twin $A/file"))?;
    for round in 1..=6 {
        fixture.wait_for_usage(|usage| usage.hot_bytes == 0)?;
        dir.shell(&format!(
            "for file in twin $A/file; do fio --name=job --filename=$file --rw=randwrite --bs=16k \
             --io_size=40M --randseed={round} --buffer_pattern={round} --end_fsync=1; done"
        ))?;
    }

    fixture.wait_for_usage(|usage| usage.hot_bytes == 0 && usage.dead_bytes <= LIVE_BYTES)?;
    let usage = fixture.make_cold()?;
    println!("{usage:?}");
    crate::fixture::shell(
        &store,
        &format!("[ $(du -sb | cut -f1) -le {} ]", 2 * LIVE_BYTES + (1 << 20)),
    )?;
    dir.shell("cmp twin $B/file")?;
    fixture.finish()
}

#[test]
fn a_volume_of_1_gib_takes_and_returns_10_gib_in_bounded_memory() -> Result<()> {
    const JOB: &str = "fio --name=job --nrfiles=10 --file_service_type=sequential --size=10G \
                       --bs=1M --rw=write --fallocate=none --verify=crc32c --verify_fatal=1";
    let fixture = Fixture::start()?;
    let _worker = fixture.cluster.start_worker("")?;
    fixture.cluster.add_store("cold")?;
    spline(&fixture.cluster, "fs tier shared --store cold")?;

    let dir = fixture.directory("dir")?;
    for step in ["--directory=$A --do_verify=0 --end_fsync=1", "--directory=$B --verify_only"] {
        let begun = std::time::Instant::now();
        dir.shell(&format!("{JOB} {step}"))?;
        println!("{step}: seconds={}", begun.elapsed().as_secs());
    }
    ensure_refused(
        &fixture.cluster,
        &["fs", "tier", "shared", "--off"],
        "volume resize shared 11G",
    )?;

    let status =
        std::fs::read_to_string(format!("/proc/{}/status", fixture.server.id().context("ended")?))?;
    let peak = status.lines().find_map(|line| line.strip_prefix("VmHWM:")).context("no peak")?;
    let peak_kib: u64 = peak.trim_end_matches("kB").trim().parse()?;
    println!("peak_mib={} {:?}", peak_kib >> 10, usage(&fixture.cluster)?);
    ensure!(peak_kib < SERVER_KIB_MAX);
    fixture.finish()
}
