//! A second site follows the first, and takes its place.

use spline_fault::backup_fixture::{MIB, Model};
use spline_harness::Cluster;
use spline_harness::line::Line;
use std::time::Duration;

#[test]
fn a_standby_follows_and_is_promoted_with_the_last_write() -> anyhow::Result<()> {
    let ((a, worker_a), (b, worker_b)) = (Cluster::start_site("")?, Cluster::start_site("")?);
    let line = Line::new(Duration::ZERO);
    a.add_site("b", (&b, &worker_b), &line)?;
    b.add_site("a", (&a, &worker_a), &line)?;

    let first = Model::create(&a, "db", 4 * MIB, &[(0, MIB)])?;
    a.run("mirror add shop db --to b --every 2s")?;
    b.wait_for_point("shop")?;

    let last = first.changed(&a, "db", &[(512, 512), (2 * MIB, 8192)])?;
    b.run("mirror promote shop")?;
    last.ensure_in(&b, "db")?;
    a.wait_for_mirror("shop", |mirror| mirror["role"] == "standby").map(drop)
}
