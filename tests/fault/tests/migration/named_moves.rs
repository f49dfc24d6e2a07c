//! Moves that keep the name, and the heartbeat by which gateways get them.

use anyhow::{Context, ensure};
use serde_json::json;
use spline_fault::eventually;
use spline_fault::guest::GuestLoad;
use spline_fault::history::History;
use spline_fault::move_fixture::{ANSWERS, refused, spline, start};
use spline_fault::nvme_load::{self, NvmeLoad};
use spline_fault::operator::{list, wait_for_warning};
use spline_fault::workload::{self, BLOCKS, RECOVERY_LIMIT};
use spline_harness::vhost::DeviceOptions;
use spline_harness::{Cluster, Export, Host, Rig, ensure_contains, moves};
use std::fs;

#[test]
fn a_guest_changes_pool_and_gets_encrypted_under_its_own_name() -> anyhow::Result<()> {
    let mut rig = Rig::Cluster(Box::new(start()?));
    for line in [
        "volume set db protected=true iops=100000",
        "volume label db env=prod",
        "snapshot schedule db monthly keep 2",
    ] {
        spline(rig.as_cluster(), line)?;
    }
    let mut export = rig.export_to_guest("db", DeviceOptions::default())?;
    let guest = GuestLoad::start(&export.socket, History::new(BLOCKS), 2);
    guest.wait_for_progress(ANSWERS)?;
    let before = spline(rig.as_cluster(), "volume info db")?;

    // No command waits for it, so the metadata server alone starts it again.
    moves::run(&rig, "db --pool cold --encrypt --rate 1K --no-wait")?;
    for fault in ["gateway", "upgrade", "metadata"] {
        moves::until(&rig, "copying").context(fault)?;
        match (fault, &mut rig) {
            ("metadata", Rig::Cluster(cluster)) => cluster.mds.restart()?,
            ("gateway", rig) => rig.gateway_mut().restart()?,
            (_, rig) => drop(rig.upgrade(None)?),
        }
        guest.wait_for_progress(ANSWERS).context(fault)?;
    }
    refused(rig.as_cluster(), "volume resize db 1G", "is being moved")?;
    refused(rig.as_cluster(), "volume move db other", "under its own name")?;
    refused(rig.as_cluster(), "volume move db --pool default --encrypt", "--cancel db")?;
    moves::run(&rig, "db --pool cold --encrypt --rate none")?;
    guest.wait_for_progress(ANSWERS)?;

    let after = spline(rig.as_cluster(), "volume info db")?;
    assert_eq!((&after["pool"], &after["key"]), (&json!("cold"), &json!("main")));
    for kept in ["labels", "limits", "protected", "created_unix_ms"] {
        assert_eq!(after[kept], before[kept]);
    }
    assert_eq!(
        spline(rig.as_cluster(), "snapshot schedule db")?.to_string().matches("keep 2").count(),
        1
    );
    assert_eq!(list(&spline(rig.as_cluster(), "volume ls")?).len(), 1);
    ensure!(spline(rig.as_cluster(), "trash ls")?.to_string().contains("db.old-"));

    // A second move, a repeat of it, and a gateway that learns of both only from the metadata.
    for _ in 0..2 {
        assert_eq!(moves::run(&rig, "db --pool default")?["state"], "done");
    }
    rig.gateway_mut().restart()?;
    guest.wait_for_progress(ANSWERS)?;
    let mut history = guest.finish()?;

    let host = Host::of(rig.as_cluster(), "other", &rig.as_cluster().key_setting())?;
    let migrated = host.nbd("db", &["--migrate"])?;
    workload::verify(&migrated.socket, "db", &mut history)?;
    export.nebd.terminate(RECOVERY_LIMIT).map(drop)
}

#[test]
fn an_nvme_host_keeps_its_volume_through_a_move_and_against_other_exports() -> anyhow::Result<()> {
    let cluster = start()?;
    let mut portal = cluster.start_portal("portal", &cluster.gateway_socket())?;
    let mut guest = cluster.export("db", false)?;
    refused(&cluster, "nvme export db", "end its exports")?;
    guest.nebd.terminate(RECOVERY_LIMIT)?;

    let paths = nvme_load::export(&cluster, "db", &[portal.address])?;
    let load = NvmeLoad::start(paths, History::new(BLOCKS), 3);
    load.wait_for_progress(ANSWERS)?;
    refused(&cluster, "volume move db other", "exported over NVMe")?;
    refused(&cluster, "volume info other", "no such volume")?;
    spline(&cluster, "volume move db --pool cold --encrypt")?;
    load.wait_for_progress(ANSWERS)?;

    // The host's writes wait for the portal, and must not land on those of another writer.
    portal.kill_with_nebds()?;
    let host = Host::of(&cluster, "other", &cluster.key_setting())?;
    for gateway in [&cluster.gateway_socket(), &host.socket] {
        ensure_contains(&Export::refused(cluster.dir(), gateway, "db")?, "exported over NVMe")?;
    }
    portal.start()?;
    load.finish_after(ANSWERS)
}

#[test]
fn a_gateway_that_lacks_a_key_stops_a_rotation_and_is_named() -> anyhow::Result<()> {
    let cluster = Cluster::for_moves()?;
    spline(&cluster, "volume create secret 1M --encrypt")?;
    let keys = cluster.dir().join("other-keys");
    let copy = |name| fs::copy(cluster.key_dir().join(name), keys.join(name));
    fs::create_dir(&keys)?;
    copy("main.key")?;
    let host = Host::of(&cluster, "other", &format!("key_dir = {keys:?}\n"))?;
    let _export = host.nbd("secret", &[])?;

    spline(&cluster, "key add second")?;
    // A gateway can open a session before its first heartbeat, which makes it known.
    eventually("the gateway's heartbeat", || {
        Ok(spline(&cluster, "key ls")?[1]["missing_on"] == json!(["other"]))
    })?;
    refused(&cluster, "key rotate second", "gateways=other")?;

    spline(&cluster, "key rotate second --force")?;
    let warning = wait_for_warning(&cluster, "wrapping_key_missing")?.to_string();
    ensure!(warning.contains("gateway other could not open secret"), "{warning}");

    copy("second.key")?;
    cluster.spline(&["key", "rotate", "second"])?;
    let status = cluster.spline(&["cluster", "status"])?;
    ensure!(!status.to_string().contains("wrapping_key_missing"), "{status}");

    fs::write(cluster.key_dir().join("weak.key"), "1".repeat(64))?;
    refused(&cluster, "key add weak", "anybody can guess")
}
