//! A volume moves to another pool under its own name, while a guest writes.

use spline_fault::move_fixture::{ANSWERS, filled, loaded, refused, spline, start, until_copying};
use spline_fault::operator::list;
use spline_fault::workload::RECOVERY_LIMIT;
use spline_harness::{Host, wait_until};

#[test]
fn a_closed_volume_moves_and_gives_way_to_a_guest() -> anyhow::Result<()> {
    let cluster = start()?;
    let history = filled(&cluster)?;
    spline(&cluster, "snapshot create db@monday")?;

    spline(&cluster, "volume move db --pool cold --rate 1K --no-wait")?;
    until_copying(&cluster)?;
    assert_eq!(spline(&cluster, "volume move --cancel db")?["state"], "cancelled");
    assert_eq!(list(&spline(&cluster, "volume ls")?).len(), 1);

    spline(&cluster, "volume move db --pool cold --rate 1K --no-wait")?;
    until_copying(&cluster)?;
    let host = Host::of(&cluster, "other", "")?;
    let export = host.nbd("db", &[])?;
    let load = loaded(&export, history)?;
    spline(&cluster, "volume move db --pool cold --rate none")?;
    load.finish_after(ANSWERS)?;

    // The snapshot keeps its name, and the old copy goes with it.
    spline(&cluster, "clone db@monday restored")?;
    refused(&cluster, "snapshot rollback db@monday --yes", "old copy")?;
    spline(&cluster, "snapshot rm db@monday")?;
    wait_until("the old copy to go", RECOVERY_LIMIT, || {
        Ok(spline(&cluster, "trash ls")?.to_string().find("db.old-"))
    })
    .map(drop)
}
