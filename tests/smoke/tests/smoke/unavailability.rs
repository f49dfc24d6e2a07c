//! Without a majority of chunkservers, writes wait. They fail only if their volume asks for that.

use spline_fault::eventually;
use spline_fault::workload::Workload;
use spline_harness::nbd::{Kind, errno};
use spline_harness::{Cluster, Process, Shape};
use std::time::{Duration, Instant};

/// How long no request may be answered while the majority is suspended. This is longer than an
/// election and an attempt of a client, so the test notices a cluster that serves with one replica.
const SILENCE: Duration = Duration::from_secs(4);

#[test]
fn two_of_three_chunkservers_stopped_make_writes_wait() {
    let cluster = Cluster::start().expect("cluster");
    let export = cluster.serve("disk", "1G").expect("export");
    let workload = Workload::start(&export, 1);
    workload.wait_for_progress(300).expect("progress before");
    let order = cluster.by_leadership().expect("leaders");
    for number in &order[..2] {
        cluster.chunkservers[*number].stop().expect("stops");
    }
    // Some requests are still answered: those that were on their way, and reads under the leases of
    // the third chunkserver. Then all 32 requests wait.
    let mut seen = (workload.answered(), Instant::now());
    eventually("silence", || {
        if workload.answered() != seen.0 {
            seen = (workload.answered(), Instant::now());
        }
        Ok(seen.1.elapsed() >= SILENCE)
    })
    .expect("nothing is answered without a majority");
    for number in &order[..2] {
        cluster.chunkservers[*number].cont().expect("goes on");
    }
    workload.wait_for_progress(300).expect("progress after, without an error");
    workload.finish().expect("nothing is lost");
}

#[test]
fn a_volume_with_fail_after_gets_an_error_and_then_goes_on() -> anyhow::Result<()> {
    let mut cluster = Cluster::start_as(&Shape { copysets: Some(1), ..Shape::default() })?;
    cluster.run("volume create disk 1M --on-unavailable=fail-after:3")?;
    let export = cluster.export("disk", false)?;
    let mut client = export.connect()?;
    let mut write = || client.call(Kind::Write, 0, 4096, &[7; 4096]).map(|(errno, _)| errno);
    // A busy machine may take longer than the policy allows.
    eventually("a write", || Ok(write()? == 0))?;

    cluster.chunkservers[1..].iter_mut().try_for_each(Process::kill9)?;
    assert_eq!(write()?, errno::EIO);

    cluster.chunkservers[1..].iter_mut().try_for_each(Process::start)?;
    eventually("a write with a majority", || Ok(write()? == 0))
}
