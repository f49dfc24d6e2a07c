//! What can go wrong between two sites. Each trouble shows in the status, and a guest goes on.

use super::*;
use spline_fault::file_client::{FileClient, new_inode};
use spline_fault::operator::{insist, pull_disk, restore_metadata, wait_for_warning};
use spline_fileclient::Call;
use spline_files::{FileType, Ino};
use spline_harness::{ensure_contains, metrics, ports, wait_calmly};

const DB: &str = VOLUMES[0];
const SMALL_DISK: &str = "capacity = \"256M\"\n";

impl Site {
    fn warns(&self, kind: &str, text: &str) -> Result<()> {
        wait_calmly(text, LIMIT, || {
            ensure_contains(&wait_for_warning(&self.cluster, kind)?.to_string(), text)?;
            Ok(Some(()))
        })
    }

    /// Writes a volume until a disk is nearly full.
    fn fill(&self) -> Result<()> {
        self.run("volume create ballast 256M")?;
        let mut content = Vec::new();
        let mut guest = Guest::start(self, "ballast", &mut content)?;
        for at in (0..256 << 20).step_by(4 << 20) {
            if guest.write(at, 4 << 20).is_err() {
                break;
            }
        }
        guest.stop(self, "ballast")
    }

    fn hidden_snapshots(&self) -> Result<usize> {
        Ok(list(&self.run("snapshot ls prod/db --all")?).len())
    }
}

#[test]
fn a_wrong_peer_and_a_new_authority_are_named() -> Result<()> {
    let (a, mut b, line, mut content) = mirrored(["", ""])?;
    let mut guest = Guest::start(&a, DB, &mut content)?;
    let right = b.cluster.site_fingerprint()?;

    a.refuses(
        &format!("site set b --fingerprint {}", a.cluster.site_fingerprint()?),
        "own fingerprint",
    )?;
    a.run(&format!("site set b --fingerprint {}", "0".repeat(32)))?;
    a.warns("site_unreached", "another cluster")?;
    b.warns("site_unreached", "does not accept this cluster")?;
    guest.work()?;
    a.run(&format!("site set b --fingerprint {right}"))?;
    b.gets(DB, guest.content)?;

    // A site that hears of the replacement follows it.
    b.run("authority replace --wait 1min")?;
    let second = b.cluster.site_fingerprint()?;
    ensure!(second != right);
    wait_calmly("the new authority", LIMIT, || {
        Ok((a.run("site ls")?[0]["fingerprint"] == *second).then_some(()))
    })?;
    guest.work()?;
    b.gets(DB, guest.content)?;

    line.set_cut(true);
    a.warns("site_unreached", "b")?;
    b.run("authority replace --wait 1min")?;
    // For a while the worker would show its old certificate, and so tell of the new authority.
    b.worker.process.restart()?;
    let newest = b.cluster.site_fingerprint()?;
    ensure!(newest != second);
    line.set_cut(false);
    a.says("new authority")?;
    guest.work()?;
    a.run(&format!("site set b --fingerprint {newest}"))?;
    b.gets(DB, guest.content)
}

#[test]
fn a_site_creates_standbys_only_below_its_prefix() -> Result<()> {
    let (a, b, ..) = mirrored(["", ""])?;
    b.run("site set a --prefix prod/")?;
    b.run("volume create prod/own 1M")?;
    for (name, why) in [("other", "--prefix"), ("prod/own", "a volume of this name exists")] {
        a.run(&format!("volume create {name} 1M"))?;
        a.refuses(&format!("mirror add more {name} --to b"), why)?;
    }

    // Each of the two would fit.
    b.run("quota set prod/ --size 24M")?;
    a.run("volume create prod/one 2M")?;
    a.run("volume create prod/two 2M")?;
    a.refuses("mirror add more prod/one prod/two --to b", "quota")?;
    ensure!(b.run("volume info prod/one").is_err(), "half a standby stays");
    for site in [&a, &b] {
        ensure!(list(&site.run("mirror ls")?).len() == 1);
    }
    Ok(())
}

#[test]
fn a_full_standby_keeps_its_point() -> Result<()> {
    let (a, b, _, mut content) = mirrored(["", SMALL_DISK])?;
    b.fill()?;
    b.cluster.wait_for_heartbeats()?;
    let mut guest = Guest::start(&a, DB, &mut content)?;
    guest.work()?;
    a.warns("mirror_behind", "full")?;
    b.refuses("mirror promote shop", "the standby is full")?;
    guest.work()?;

    b.run("volume rm ballast --yes --purge")?;
    b.gets(DB, guest.content)
}

#[test]
fn no_switchover_begins_while_rounds_fail() -> Result<()> {
    // No round meets the quota before the request does.
    let (a, b, ..) = mirrored_every("1h", ["", ""])?;
    b.run("quota set prod/ --size 30M")?;
    a.run("volume resize prod/db 40M")?;

    b.refuses("mirror promote shop", "has not stepped down")?;
    ensure!(a.cluster.mirror(MIRROR)?["role"] == "primary");
    a.says("quota")
}

#[test]
fn a_primary_that_is_nearly_full_gives_up_its_snapshots_and_then_compares() -> Result<()> {
    let (a, b, line, mut content) = mirrored([SMALL_DISK, ""])?;
    line.set_cut(true);
    work(&a, DB, &mut content)?;
    a.fill()?;
    wait_calmly("no snapshot", LIMIT, || Ok((a.hidden_snapshots()? == 0).then_some(())))?;

    a.run("volume rm ballast --yes --purge")?;
    line.set_cut(false);
    b.gets(DB, &content)?;
    ensure!(b.snapshots(DB, "")?.is_empty(), "it has compared everything");
    Ok(())
}

#[test]
fn a_round_on_a_slow_line_shows_its_progress_and_outlives_the_workers() -> Result<()> {
    const BYTES: usize = 18 << 20;
    const SENT_BEFORE: u64 = 15 << 20;

    let (mut a, mut b, line, mut content) = mirrored(["", ""])?;
    line.set_rate(1_000_000 / 8);
    let mut guest = Guest::start(&a, DB, &mut content)?;
    let before = line.bytes();
    (0..BYTES).step_by(1 << 20).try_for_each(|at| guest.write(at, 1 << 20))?;

    b.cluster.wait_for_mirror(MIRROR, |it| it["unsent_bytes"].as_u64() > Some(0))?;
    a.says("the rounds take long")?;
    guest.work()?;
    line.set_rate(1_000_000);
    wait_calmly("most of it", LIMIT, || Ok((line.bytes() - before > SENT_BEFORE).then_some(())))?;
    a.worker.process.restart()?;
    b.worker.process.restart()?;
    line.set_rate(0);
    b.gets(DB, guest.content)?;

    let sent = line.bytes() - before;
    ensure!(sent < SENT_BEFORE + BYTES as u64, "the round has begun anew: sent={sent}");
    Ok(())
}

#[test]
fn a_mirror_that_waits_behind_first_copies_says_so_and_can_be_paused() -> Result<()> {
    const COPIES_AT_ONCE: usize = 4;

    let (a, b, line, mut content) = mirrored(["", ""])?;
    line.set_rate(1_000_000 / 8);
    for name in (0..COPIES_AT_ONCE).map(|at| format!("large{at}")) {
        a.run(&format!("volume create {name} 16M"))?;
        let mut content = Vec::new();
        let mut guest = Guest::start(&a, &name, &mut content)?;
        guest.write(0, 16 << 20)?;
        guest.stop(&a, &name)?;
        a.run(&format!("mirror add {name} {name} --to b"))?;
        a.cluster.wait_for_mirror(&name, |it| it["unsent_bytes"].as_u64() > Some(0))?;
    }

    a.refuses("mirror verify shop", "waits for its turn")?;
    a.run("mirror pause shop")?;
    a.run("mirror resume shop")?;
    work(&a, DB, &mut content)?;
    b.gets(DB, &content)
}

#[test]
fn an_open_volume_keeps_the_role_and_an_idle_one_makes_no_rounds() -> Result<()> {
    let (a, b, _, mut content) = mirrored(["", ""])?;
    let mut guest = Guest::start(&a, DB, &mut content)?;
    guest.work()?;
    b.gets(DB, guest.content)?;

    let eras =
        |site: &Site| anyhow::Ok(list(&site.run("snapshot ls prod/db --all")?).last().cloned());
    let before = eras(&a)?;
    b.refuses("mirror promote shop", "in use there")?;
    ensure!(eras(&a)? == before && before.is_some());
    b.cluster.wait_for_point(MIRROR)?;
    guest.work()
}

#[test]
fn a_rollback_and_restored_metadata_are_followed() -> Result<()> {
    let (mut a, mut b, _, mut content) = mirrored(["", ""])?;
    a.run("snapshot create prod/db@old")?;
    let old = content.clone();
    work(&a, DB, &mut content)?;
    b.gets(DB, &content)?;
    a.run("snapshot rollback prod/db@old --yes")?;
    b.gets(DB, &old)?;

    content = old;
    for is_primary in [true, false] {
        let backup = a.cluster.dir().join(format!("metadata-{is_primary}"));
        (if is_primary { &a } else { &b }).run(&format!("mds backup {}", backup.display()))?;
        work(&a, DB, &mut content)?;
        b.gets(DB, &content)?;

        let site = if is_primary { &mut a } else { &mut b };
        restore_metadata(&mut site.cluster, &backup)?;
        site.warns("mirror_behind", "spline mirror resume shop")?;
        if is_primary {
            site.refuses("mirror promote shop --force", "spline mirror resume shop")?;
        }
        site.run("mirror resume shop")?;
        work(&a, DB, &mut content)?;
        b.gets(DB, &content)?;
    }
    ensure!(
        b.snapshots(DB, "before-resync-")?.len() == 1 && b.snapshots(DB, "resumed-")?.len() == 1
    );
    Ok(())
}

#[test]
fn the_age_of_the_point_is_a_metric() -> Result<()> {
    let (_a, mut b, line, _) = mirrored(["", ""])?;
    let page = ports::free(1)?[0];
    b.cluster.mds.add_arguments(&["--metrics-listen", &page.to_string()]);
    b.cluster.mds.restart()?;
    line.set_cut(true);

    wait_calmly("a point that is late", LIMIT, || {
        let age = metrics::sum(page, "spline_mds_mirror_point_age_seconds")?;
        let interval = metrics::sum(page, "spline_mds_mirror_interval_seconds")?;
        ensure!(interval > 0.0 && age > 3.0 * interval, "age={age} interval={interval}");
        Ok(Some(()))
    })
}

#[test]
fn a_standby_is_backed_up_from_its_point() -> Result<()> {
    let (_a, b, _, content) = mirrored(["", ""])?;
    b.cluster.add_store("local")?;
    let made = b.run("backup create prod/db")?;
    let id = made["backup"]["id"].as_str().or(made["id"].as_str()).context("no id")?;
    b.run(&format!("backup restore {id} restored"))?;
    ensure!(b.content("restored")? == content);
    Ok(())
}

#[test]
fn a_file_system_is_mirrored_unless_it_has_a_tier() -> Result<()> {
    let (a, b) = (Site::start("")?, Site::start("")?);
    let _servers = [a.cluster.start_file_server()?, b.cluster.start_file_server()?];
    pair(&a, &b)?;
    a.cluster.add_store("local")?;
    for name in ["files", "tiered"] {
        a.run(&format!("fs create {name} 1G"))?;
        a.run(&format!("fs info {name}"))?;
    }
    a.run("fs tier tiered --store local")?;
    a.refuses("mirror add shop tiered --to b", "with a tier")?;

    a.run("mirror add shop files --to b --every 2s")?;
    a.refuses("fs tier files --store local", "is mirrored")?;
    let create = || Call::CreateAndOpen(new_inode(Ino::ROOT, "file", FileType::Regular));
    let mut mount = FileClient::mount(a.cluster.mds_address(), "files")?;
    mount.create(create())?;
    mount.unmount()?;

    b.cluster.wait_for_point(MIRROR)?;
    b.refuses("fs check files", "standby")?;
    wait_calmly("the switchover", 3 * LIMIT, || b.run("mirror promote shop").map(Some))?;
    b.run("fs check files")?;
    let again = FileClient::mount(b.cluster.mds_address(), "files")?.create(create());
    ensure!(again.is_err(), "the file is missing");
    Ok(())
}

#[test]
fn a_file_system_without_a_server_stops_no_round() -> Result<()> {
    let (a, b, mut content) = (Site::start("")?, Site::start("")?, Vec::new());
    let mut server = a.cluster.start_file_server()?;
    pair(&a, &b)?;
    a.run("fs create files 1G")?;
    a.run("volume create prod/db 20M")?;
    let mut mount = FileClient::mount(a.cluster.mds_address(), "files")?;
    mount.create(Call::CreateAndOpen(new_inode(Ino::ROOT, "file", FileType::Regular)))?;
    a.run("mirror add shop prod/db files --to b --every 2s")?;
    b.cluster.wait_for_point(MIRROR)?;

    server.process.kill9()?;
    work(&a, DB, &mut content)?;
    b.gets(DB, &content)?;

    let _server = b.cluster.start_file_server()?;
    b.run("mirror promote shop --force")?;
    wait_calmly("a check", LIMIT, || b.run("fs check files").map(Some)).map(drop)
}

#[test]
fn a_dead_host_stops_no_round_and_its_return_frees_the_switchover() -> Result<()> {
    let (mut a, b, line, mut content) = mirrored(["", ""])?;
    line.set_cut(true);
    let mut guest = Guest::start(&a, DB, &mut content)?;
    guest.work()?;
    a.cluster.gateway.kill9()?;
    guest.export.nebd.kill9()?;
    drop(guest);

    line.set_cut(false);
    b.gets(DB, &content)?;
    b.refuses("mirror promote shop", "spline snapshot create prod/db@last --force")?;

    a.cluster.gateway.start()?;
    wait_calmly("the switchover", 2 * LIMIT, || b.run("mirror promote shop").map(Some))?;
    ensure!(b.content(DB)? == content);
    Ok(())
}

#[test]
fn a_gateway_that_a_round_has_done_without_keeps_its_guest() -> Result<()> {
    let (a, b, _, mut content) = mirrored(["", ""])?;
    let mut guest = Guest::start(&a, DB, &mut content)?;
    guest.work()?;
    a.cluster.gateway.stop()?;
    b.gets(DB, guest.content)?;
    b.gets(DB, guest.content)?;

    a.cluster.gateway.cont()?;
    guest.work()?;
    b.gets(DB, guest.content)?;
    a.run("mirror verify shop").map(drop)
}

#[test]
fn other_names_and_sizes_are_named_at_both_sites_until_they_are_equal() -> Result<()> {
    let (a, b, line, _) = mirrored(["", ""])?;
    let are_equal = |site: &Site| site.cluster.wait_for_mirror(MIRROR, |it| it["difference"] == "");
    let said = a.cluster.command(&words("volume rename prod/db prod/old"))?.output()?.stderr;
    ensure_contains(&String::from_utf8_lossy(&said), "the mirror shop goes on with prod/old")?;
    a.warns("mirror_differs", "prod/old is called prod/db at site b")?;
    b.warns("mirror_differs", "prod/db is called prod/old at site a")?;
    a.run("volume rename prod/old prod/db")?;
    [&a, &b].into_iter().try_for_each(|site| are_equal(site).map(drop))?;

    line.set_cut(true);
    b.run("mirror promote shop --force")?;
    a.run("volume resize prod/db 40M")?;
    line.set_cut(false);
    a.says("both sides are primary")?;
    a.run("mirror demote shop --discard")?;
    a.warns("mirror_differs", "at site b: spline volume resize prod/db 41943040")?;
    b.warns("mirror_differs", "at this site: spline volume resize prod/db 41943040")?;
    b.run("volume resize prod/db 41943040")?;
    [&a, &b].into_iter().try_for_each(|site| are_equal(site).map(drop))
}

#[test]
fn a_standby_needs_its_tenant_and_the_key_of_that_tenant() -> Result<()> {
    let (a, b) = (Site::start("")?, Site::start("")?);
    pair(&a, &b)?;
    a.run("key add main")?;
    a.run("tenant add acme --size 1G --key main")?;
    a.run("volume create acme/db 20M")?;
    b.take_key(&a)?;

    let add = "mirror add shop acme/db --to b --every 2s";
    a.refuses(add, "spline tenant add acme")?;
    b.run("tenant add acme --size 1G")?;
    a.refuses(add, "spline tenant set acme --key main")?;
    b.run("tenant set acme --key main")?;
    a.run(add)?;
    b.cluster.wait_for_point(MIRROR)
}

#[test]
fn a_restored_primary_that_is_the_standby_is_demoted_without_force() -> Result<()> {
    let (mut a, b, _, mut content) = mirrored(["", ""])?;
    let backup = a.cluster.dir().join("copy");
    a.run(&format!("mds backup {}", backup.display()))?;
    b.run("mirror promote shop")?;
    work(&b, DB, &mut content)?;
    a.gets(DB, &content)?;

    restore_metadata(&mut a.cluster, &backup)?;
    a.says("both sides are primary")?;
    insist(&a.cluster, &words("mirror demote shop --discard"))?;
    a.cluster.wait_for_point(MIRROR)
}

#[test]
fn a_salvage_replaces_the_standby_only_after_a_resume() -> Result<()> {
    let (mut a, b, _, content) = mirrored(["", ""])?;
    let lost = a.cluster.chunkserver_id(0)?;
    pull_disk(&mut a.cluster, 0)?;
    a.cluster.add_chunkserver_in(2, "")?;
    insist(&a.cluster, &words(&format!("cluster rm {lost} --lost --force")))?;
    insist(&a.cluster, &words(&format!("cluster salvage {lost} --yes")))?;

    let said = a.cluster.command(&words("volume losses prod/db"))?.output()?.stderr;
    ensure_contains(&String::from_utf8_lossy(&said), "at site b may be the better copy")?;
    a.run("volume accept-loss prod/db")?;
    b.says("it is paused at site a")?;
    b.run("mirror test shop good/")?;
    ensure!(b.content("good/prod/db")? == content);

    a.run("mirror resume shop")?;
    b.gets(DB, &vec![0; VOLUME_BYTES])
}

/// Both sites give their first volume the same id.
#[test]
fn the_mounts_of_a_lost_site_end_with_the_failover() -> Result<()> {
    let (a, b) = (Site::start("")?, Site::start("")?);
    let _servers = [a.cluster.start_file_server()?, b.cluster.start_file_server()?];
    let line = pair(&a, &b)?;
    a.run("fs create files 1G")?;
    let mut mount = FileClient::mount(a.cluster.mds_address(), "files")?;
    mount.create(Call::CreateAndOpen(new_inode(Ino::ROOT, "file", FileType::Regular)))?;
    a.run("mirror add shop files --to b --every 2s")?;
    b.cluster.wait_for_point(MIRROR)?;

    line.set_cut(true);
    b.run("mirror promote shop --force")?;
    wait_calmly("a file system without mounts", LIMIT, || {
        let info = b.run("fs info files")?;
        ensure!(info["details"].is_object() && info["mounts"] == 0, "{info}");
        Ok(Some(()))
    })
}
