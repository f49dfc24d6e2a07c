//! Prints fio's IOPS through a portal, and through the kernel's `nvmet-tcp` on `/dev/nbdX`.
//!
//! Both targets and the cluster run in the guest, so that emulation slows them alike. The figures
//! mean something only with optimised binaries.

use crate::guest::nbd_device::programs;
use crate::guest::scripts::script;
use spline_harness::guest::Machine;
use spline_harness::vhost::DeviceOptions;
use spline_harness::{Guest, Rig, rounds};
use std::collections::BTreeMap;
use std::io::Write;

/// Most rounds. Each measures both targets twice, and takes minutes in an emulated guest.
const ROUNDS: usize = 3;

#[test]
fn a_portal_is_measured_beside_nvmet() -> anyhow::Result<()> {
    let rig = Rig::file()?;
    let disk = rig.export_to_guest(&programs(&rig, &["spline-nvme"])?, DeviceOptions::default())?;
    let machine = Machine { memory_kib: 3 << 20, ..Machine::new([(&*disk.socket, 2)]) };
    let settings = [("rounds", rounds(ROUNDS).min(ROUNDS).to_string())];
    let text = script(&settings, include_str!("../../scripts/nvme_speed.sh"));
    let mut guest = Guest::start(rig.dir(), "nvme-speed", &machine, &text)?;

    let mut jobs = BTreeMap::<String, [Vec<f64>; 2]>::new();
    while let [target, job, iops] = Vec::from_iter(guest.wait_for("result ")?.split(' '))[..] {
        jobs.entry(job.into()).or_default()[usize::from(target == "nvmet")].push(iops.parse()?);
    }

    for (job, [portal, nvmet]) in jobs {
        let ratio = portal.iter().sum::<f64>() / nvmet.iter().sum::<f64>();
        writeln!(std::io::stderr(), "{job:<16} {ratio:.2}  portal={portal:.0?} nvmet={nvmet:.0?}")?;
    }
    guest.finish().map(drop)
}
