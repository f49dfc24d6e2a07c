//! Encrypted volumes: what the servers store, the keys, and everything that reads a volume.

use crate::old_metadata;
use anyhow::{Context, Result, ensure};
use serde_json::json;
use spline_fault::backup_fixture::{BackupFixture, MIB, Model, objects};
use spline_fault::operator::{insist, wait_for_warning};
use spline_fault::workload::{EXPORT_BYTES, Workload, verify};
use spline_fault::{eventually, retry, volume_io};
use spline_harness::nbd::Kind;
use spline_harness::{Cluster, Export, Host, Rig, ensure_contains};
use std::fs;
use std::process::Command;

/// Answers to wait for before and after a fault.
const PROGRESS: u64 = 200;

/// Whether any file of the cluster has this text: data, logs of both kinds, metadata or backups.
fn is_stored(cluster: &Cluster, text: &str) -> Result<bool> {
    let mut grep = Command::new("grep");
    grep.args(["-rqsF", "--exclude-dir=keys", text]).arg(cluster.dir()).env("LC_ALL", "C");
    Ok(grep.status()?.success())
}

#[test]
fn only_ciphertext_is_stored_and_other_software_decrypts_it() -> Result<()> {
    let fixture = BackupFixture::with_key()?;
    let cluster = &fixture.cluster;
    let data = "a secret of ours".repeat(MIB / 16).into_bytes();
    fixture.run("volume create secret 1M --encrypt")?;
    // A large write, one through the log, and one within a unit.
    for length in [MIB, 4096, 160] {
        volume_io::write(cluster, "secret", 0, &data[..length])?;
    }
    fixture.back_up("secret")?;

    let key_file = cluster.key_dir().join("main.key");
    let mut decrypt = Command::new("/usr/bin/python3");
    decrypt.args(["-c", include_str!("encryption/decrypt.py")]).arg(&key_file);
    decrypt.args(objects(&fixture.store, "/b/")?).args(objects(&fixture.store, "/d/")?);
    let output = decrypt.output()?;
    ensure!(output.stdout == data, "{}", String::from_utf8_lossy(&output.stderr));

    fixture.run("volume create plain 1M")?;
    volume_io::write(cluster, "plain", 0, "no secret at all".repeat(256).as_bytes())?;
    ensure!(is_stored(cluster, "no secret at all")?, "the search finds nothing");
    ensure!(!is_stored(cluster, "a secret of ours")?);
    ensure!(!is_stored(cluster, fs::read_to_string(key_file)?.trim())?);
    Ok(())
}

#[test]
fn keys_are_rotated_and_restore_a_lost_cluster() -> Result<()> {
    let old = BackupFixture::with_key()?;
    old.run("pool set default --encrypt")?;
    let model = Model::create(&old.cluster, "disk", MIB, &[(0, MIB)])?;
    let backup = old.back_up("disk")?;
    old.says("key rm main", 5, "a volume needs the key")?;

    old.run("key add second")?;
    let rotated = old.run("key rotate second")?;
    ensure!(json!([rotated["current"], rotated["volumes"]]) == json!([true, 1]), "{rotated}");
    old.says("key rm main", 5, "a backup needs the key")?;

    let cluster = volume_io::start()?.with_key_dir()?;
    let new = BackupFixture { worker: cluster.start_worker("")?, cluster, store: old.store };
    let add_store = format!("backup store add local {}", new.store.display());
    retry("a worker to test the store", || new.run(&add_store))?;
    let restore = format!("backup restore {backup} disk --wait");
    new.says(&restore, 1, "lacks its wrapping key")?;
    fs::create_dir(new.cluster.key_dir())?;
    fs::rename(old.cluster.key_dir().join("main.key"), new.cluster.key_dir().join("main.key"))?;
    new.run("key add main")?;
    new.run(&restore)?;
    model.ensure_in(&new.cluster, "disk")?;

    // The first cluster's volume no longer needs that file.
    model.ensure_in(&old.cluster, "disk")
}

#[test]
fn a_host_without_the_right_key_is_refused_and_fences_nobody() -> Result<()> {
    let cluster = volume_io::start()?.encrypted()?;
    let mut model = Model::create(&cluster, "disk", MIB, &[(0, MIB)])?;
    let export = cluster.export("disk", false)?;
    let mut client = export.connect()?;

    let keys = cluster.dir().join("other-keys");
    fs::create_dir(&keys)?;
    let host = Host::of(&cluster, "other", &format!("key_dir = {keys:?}\n"))?;
    for (content, words) in [
        (None, "lacks the wrapping key"),
        (Some("1".repeat(64)), "another wrapping key"),
        (Some("password".into()), "64 hexadecimal digits"),
    ] {
        content.iter().try_for_each(|text| fs::write(keys.join("main.key"), text))?;
        ensure_contains(&Export::refused_by_force(&host.dir, &host.socket, "disk")?, words)?;
        model.write(&mut client, 0, 4096)?;
    }

    // With the key, it is the destination of a live migration.
    fs::copy(cluster.key_dir().join("main.key"), keys.join("main.key"))?;
    let destination = host.nbd("disk", &["--migrate"])?;
    let mut moved = destination.connect()?;
    model.check(&mut moved, 0, MIB)?;
    model.write(&mut moved, 100, 1000)?;
    ensure!(client.call(Kind::Write, 0, 512, &[0; 512])?.0 != 0, "the source is not fenced");
    model.check(&mut moved, 0, MIB)
}

#[test]
fn a_guest_whose_gateway_has_lost_the_key_counts_as_waiting() -> Result<()> {
    let mut cluster = volume_io::start()?.encrypted()?;
    let model = Model::create(&cluster, "disk", MIB, &[(0, MIB)])?;
    let export = cluster.export("disk", false)?;
    let mut client = export.connect()?;

    let (key, away) = (cluster.key_dir().join("main.key"), cluster.dir().join("away"));
    fs::rename(&key, &away)?;
    cluster.gateway.restart()?;
    let warning = wait_for_warning(&cluster, "guest_waits")?.to_string();
    ensure!(warning.contains("volume disk on") && warning.contains("wrapping key"), "{warning}");

    fs::rename(&away, &key)?;
    model.check(&mut client, 0, MIB)?;
    insist(&cluster, &["cluster", "status"]).map(drop)
}

#[test]
fn the_history_holds_through_an_upgrade_and_a_kill() -> Result<()> {
    let mut rig = Rig::Cluster(Box::new(volume_io::start()?.encrypted()?));
    let export = rig.serve("disk", EXPORT_BYTES)?;
    let workload = Workload::start(&export, 1);

    workload.wait_for_progress(PROGRESS)?;
    rig.upgrade(None)?;
    workload.wait_for_progress(PROGRESS)?;
    rig.gateway_mut().restart()?;
    workload.wait_for_progress(PROGRESS)?;
    verify(&export.socket, "disk", &mut workload.finish()?).map(drop)
}

#[test]
fn a_found_snapshot_of_a_deleted_volume_can_be_declared_plain() -> Result<()> {
    let mut cluster = volume_io::start()?.with_key_dir()?;
    let backup = cluster.dir().join("backup");
    cluster.spline(&["key", "add", "main"])?;
    cluster.spline(&["mds", "backup", &backup.to_string_lossy()])?;
    let model = Model::create(&cluster, "a", MIB, &[(0, 4096)])?;
    let id = cluster.spline(&["volume", "info", "a"])?["id"].as_u64().context("an id")?;
    cluster.spline(&["snapshot", "create", "a@s"])?;
    cluster.spline(&["volume", "rm", "a", "--yes", "--purge", "--snapshots", "keep"])?;
    eventually("the copysets to hear of the deletion", || {
        Ok(cluster.spline(&["df"])?[0]["snapshot_bytes"].as_u64() > Some(0))
    })?;

    old_metadata::restore(&mut cluster, &backup)?;
    let found = format!("found-{id}");
    let listed = cluster.spline(&["snapshot", "ls", &found])?;
    let snapshot = format!("{found}@{}", listed[0]["name"].as_str().context("a snapshot")?);
    cluster.spline(&["volume", "set", &found, "encrypted=false"])?;
    cluster.spline(&["clone", &snapshot, "c"])?;

    // The size of a volume that was found is rounded up.
    let export = cluster.export("c", true)?;
    model.check(&mut export.connect()?, 0, MIB)
}

#[test]
fn restored_metadata_never_takes_ciphertext_for_data() -> Result<()> {
    let cluster = volume_io::start()?;
    let backup = cluster.dir().join("backup");
    cluster.spline(&["mds", "backup", &backup.to_string_lossy()])?;
    let mut cluster = cluster.encrypted()?;
    Model::create(&cluster, "closed", MIB, &[(0, 4096)])?;
    let closed = cluster.spline(&["volume", "info", "closed"])?["id"].as_u64().context("an id")?;
    let model = Model::create(&cluster, "open", MIB, &[(0, 4096)])?;
    let export = cluster.export("open", false)?;

    old_metadata::restore(&mut cluster, &backup)?;
    eventually("the gateway to report its volume", || {
        Ok(cluster.spline(&["volume", "info", "open"])?["key"] == "main")
    })?;
    volume_io::close(&cluster, export)?;
    model.ensure_in(&cluster, "open")?;

    let found = format!("found-{closed}");
    let said = Export::refused(cluster.dir(), &cluster.gateway_socket(), &found)?;
    ensure_contains(&said, "newer than the restored metadata")
}
