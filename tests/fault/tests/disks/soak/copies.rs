//! Moves and loads that do not fit are refused or give way (`background_never_fills`).

use super::checked_volume::CheckedVolume;
use super::{GUEST_MIB, MIB};
use anyhow::ensure;
use spline_fault::move_fixture::refused;
use spline_fault::operator::list;
use spline_fault::{eventually, retry};
use spline_harness::Cluster;
use std::ops::Range;

/// A second copy does not fit beside it.
const IMAGE_MIB: u64 = GUEST_MIB * 6 / 10;
/// More than a copy may leave, and less than guests may take.
const CRITICAL_MIB: u64 = GUEST_MIB * 97 / 100;

fn stored(cluster: &Cluster, name: &str) -> anyhow::Result<u64> {
    Ok(cluster.spline(&["volume", "info", name])?["bytes_stored"].as_u64().unwrap_or(0))
}

fn volumes(cluster: &Cluster) -> anyhow::Result<usize> {
    Ok(list(&cluster.run("volume ls")?).len())
}

fn image(cluster: &Cluster) -> anyhow::Result<CheckedVolume> {
    let mut image = CheckedVolume::create(cluster, "image", "256M")?;
    image.write(0..IMAGE_MIB)?;
    eventually("its size to be reported", || Ok(stored(cluster, "image")? >= IMAGE_MIB * MIB))?;
    Ok(image)
}

/// Writes to new space, which may take a moment to come back.
fn write_patiently(volume: &mut CheckedVolume, mut mibs: Range<u64>) -> anyhow::Result<()> {
    mibs.try_for_each(|mib| eventually("space", || volume.write_if_room(mib)))
}

#[test]
fn a_move_that_does_not_fit_is_refused_or_wipes_its_copy() -> anyhow::Result<()> {
    let cluster = Cluster::for_moves_on_small_disks()?;
    let mut image = image(&cluster)?;
    let file = cluster.dir().join("image.raw");
    std::fs::write(&file, image.content())?;

    for line in ["image --encrypt", "image copy", &format!("file:{} copy", file.display())] {
        refused(&cluster, &format!("volume move {line}"), "has room for")?;
    }
    refused(&cluster, &format!("volume load {} copy", file.display()), "free space first")?;
    ensure!(volumes(&cluster)? == 1, "a destination was left behind");

    // With a snapshot, the need is not known beforehand.
    eventually("the space of the load", || {
        let disks = cluster.status_json()?["chunkservers"].take();
        Ok(list(&disks).iter().all(|it| it["used_bytes"].as_u64() < Some((IMAGE_MIB + 8) * MIB)))
    })?;
    cluster.run("snapshot create image@s")?;
    refused(&cluster, "volume move image --encrypt", "the unfinished copy was wiped")?;
    write_patiently(&mut image, IMAGE_MIB..CRITICAL_MIB)?;
    image.verify()
}

#[test]
fn a_slow_move_gives_its_space_to_guests() -> anyhow::Result<()> {
    let cluster = Cluster::for_moves_on_small_disks()?;
    let mut image = image(&cluster)?;
    let mut guest = CheckedVolume::create(&cluster, "guest", "256M --pool cold")?;

    cluster.run("volume move image copy --pool cold --rate 8M --no-wait")?;
    eventually("a part of the copy", || Ok(stored(&cluster, "copy")? >= 16 * MIB))?;
    // From here on, the move makes no write that could be refused.
    cluster.run("volume move image copy --pool cold --rate 1K --no-wait")?;
    write_patiently(&mut guest, 0..CRITICAL_MIB)?;

    retry("the move to give way", || {
        let moved = cluster.run("gateway status")?["moves"][0].take();
        let is_told = moved["error"].as_str().is_some_and(|it| it.contains("was wiped"));
        ensure!(moved["state"] == "failed" && is_told, "{moved}");
        ensure!(stored(&cluster, "copy")? == 0, "the copy takes space");
        Ok(())
    })?;
    refused(&cluster, "volume move image copy --pool cold", "has room for")?;
    cluster.run("volume rm copy --yes")?;
    image.verify()?;
    guest.verify()
}

#[test]
fn a_load_leaves_the_last_space_to_guests() -> anyhow::Result<()> {
    let cluster = Cluster::for_moves_on_small_disks()?;
    let file = cluster.dir().join("image.raw");
    std::fs::write(&file, vec![7_u8; (CRITICAL_MIB * MIB) as usize])?;

    refused(&cluster, &format!("volume load {} copy", file.display()), "free space first")?;
    ensure!(volumes(&cluster)? == 0, "a destination was left behind");
    Ok(())
}
