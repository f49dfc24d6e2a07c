//! Hosts with certificates speak TLS with each other, and that of a tenant gets only its volumes.

use anyhow::ensure;
use spline_fault::operator::insist;
use spline_fault::tls_cluster;
use spline_fault::workload::{EXPORT_BYTES, Workload};
use spline_harness::{Export, Host, ensure_contains};

#[test]
fn a_tenants_host_serves_its_own_volume_over_tls_and_no_other() -> anyhow::Result<()> {
    let (cluster, keys) = tls_cluster::start(Some(1))?;
    insist(&cluster, &["tenant", "add", "acme", "--size", "1T"])?;
    let host = Host::of(&cluster, "acme-1", &keys.join_tenant(&cluster, "acme-1", "acme")?)?;
    for volume in ["acme/disk", "other"] {
        insist(&cluster, &["volume", "create", volume, &EXPORT_BYTES.to_string()])?;
    }

    let export = host.nbd("acme/disk", &[])?;
    let workload = Workload::start(&export, 1);
    workload.finish_after(200)?;
    let [plain, tls] = tls_cluster::frames(&cluster);
    ensure!(plain < 1.0 && tls > 0.0, "plain={plain} tls={tls}");

    let said = Export::refused(&host.dir, &host.socket, "other")?;
    ensure_contains(&said, "only for names that begin with")
}
