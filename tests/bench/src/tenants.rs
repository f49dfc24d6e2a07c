//! What tenants cost: a request of a tenant's host beside that of any other, and the lists of a
//! large cluster.

use crate::fio::{self, WORKLOADS};
use crate::large_cluster;
use crate::replicated::Run;
use crate::report::median;
use spline_fault::operator::insist;
use spline_fault::tls_cluster;
use spline_harness::Host;

/// The section of the report. The large cluster has so many `chunkservers`.
///
/// # Errors
/// If a server does not start, or fio fails.
pub fn section(chunkservers: u32, run: &Run) -> anyhow::Result<String> {
    let (requests, lists) =
        (requests(run)?, large_cluster::with_tenants(chunkservers, run.rounds)?);
    Ok(format!(
        "\n## Tenants\n\nTwo hosts of one cluster take turns, over TLS: {} rounds of {} s.\n\n\
         {requests}\n{lists}",
        run.rounds, run.seconds
    ))
}

fn requests(run: &Run) -> anyhow::Result<String> {
    let (cluster, keys) = tls_cluster::start(None)?;
    insist(&cluster, &["tenant", "add", "acme", "--size", "1T"])?;
    let configs =
        [keys.join(&cluster, "usual", "gateway")?, keys.join_tenant(&cluster, "acme-1", "acme")?];

    let (mut hosts, mut exports) = (Vec::new(), Vec::new());
    for ((name, volume), config) in
        [("usual", "disk"), ("acme-1", "acme/disk")].into_iter().zip(configs)
    {
        cluster.create_volume(volume, &run.span.to_string())?;
        let host = Host::of(&cluster, name, &config)?;
        let export = host.nbd(volume, &[])?;
        fio::fill(&export.uri(), &WORKLOADS[5], run.span)?;
        hosts.push(host);
        exports.push(export);
    }

    let mut text =
        "| IOPS | role `gateway` | role `tenant` | ratio |\n|---|---:|---:|---:|\n".to_owned();
    for workload in &WORKLOADS[..6] {
        let (mut iops, mut ratios) = ([Vec::new(), Vec::new()], Vec::new());
        for round in 0..run.rounds {
            for at in [round % 2, 1 - round % 2] {
                iops[at].push(fio::run(&exports[at].uri(), workload, run.span, run.seconds)?.iops);
            }
            ratios.push(iops[1][round] / iops[0][round]);
        }
        let [usual, tenant, ratio] = [&iops[0], &iops[1], &ratios].map(|all| median(all));
        text += &format!("| {} | {usual:.0} | {tenant:.0} | {ratio:.2} |\n", workload.name);
    }
    Ok(text)
}
