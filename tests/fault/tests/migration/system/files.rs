//! Files and block devices that several hosts see. Needs root for loop devices.

mod testbed;

use anyhow::Context;
use spline_fault::guest::GuestLoad;
use spline_fault::history::History;
use spline_fault::retry;
use spline_fault::workload::{BLOCKS, RECOVERY_LIMIT};
use spline_harness::{rounds, wait_until};
use testbed::{Access, Testbed};

const MIGRATE: &[&str] = &["--migrate"];
/// Here only the record keeps hosts apart, and exports write without their gateways.
const LENT_DEVICES: Access = Access { devices: true, lent: true };

/// Runs a test in all four ways at once, because it mostly waits.
fn each_access(test: impl Fn(&Testbed) -> anyhow::Result<()> + Sync) -> anyhow::Result<()> {
    let ways = [(true, true), (true, false), (false, true), (false, false)]
        .map(|(devices, lent)| Access { devices, lent });
    let run = &|access| test(&Testbed::new(access)?).with_context(|| format!("{access:?}"));
    std::thread::scope(|scope| {
        let runs = ways.map(|access| scope.spawn(move || run(access)));
        runs.into_iter().try_for_each(|run| run.join().map_err(|_| anyhow::anyhow!("panicked"))?)
    })
}

#[test]
fn there_and_back_nothing_stale_is_read() -> anyhow::Result<()> {
    each_access(|testbed| {
        let sides = [testbed.side("a")?, testbed.side("b")?];
        let mut source = sides[0].open(&[])?;
        sides[1].refuses(&[], "in use by another gateway")?;
        // A migration that is cancelled.
        sides[1].open(MIGRATE)?.end()?;
        for round in 1..=2 * rounds(1) {
            let mut destination = sides[round % 2].open(MIGRATE)?;
            for byte in [1, 2] {
                source.write(byte)?;
                source.flush()?;
                destination.reads(byte).context("while it waits")?;
            }
            let unflushed = 3 + (round % 100) as u8;
            source.write(unflushed)?;
            destination.take()?;
            source.ensure_fenced()?;
            destination.reads(unflushed).context("after the takeover")?;
            std::mem::replace(&mut source, destination).end()?;
        }
        source.write(200)?;
        source.end()?;
        sides[1].open(&[])?.reads(200).context("after the last export has ended")
    })
}

#[test]
fn a_busy_guest_loses_no_write_though_gateways_are_replaced() -> anyhow::Result<()> {
    each_access(|testbed| {
        let (mut from, mut to) = (testbed.side("a")?, testbed.side("b")?);
        let mut source = from.host.vhost(&from.volume, &[])?;
        let mut guest = GuestLoad::start(&source.socket, History::new(BLOCKS), 0);
        for round in 1..=rounds(1) {
            let destination = to.host.vhost(&to.volume, MIGRATE)?;
            from.host.upgrade()?;
            to.host.upgrade()?;
            guest.wait_for_progress(100)?;
            guest.threaten();
            from.host.restart()?;
            retry("the takeover", || to.host.spline(&["export", "take-over", &to.volume]))?;
            guest = GuestLoad::start(&destination.socket, guest.end_of_ownership()?, round as u64);
            guest.wait_for_progress(100)?;
            std::mem::replace(&mut source, destination).nebd.terminate(RECOVERY_LIMIT)?;
            std::mem::swap(&mut from, &mut to);
        }
        guest.finish().map(drop)
    })
}

#[test]
fn a_takeover_survives_the_death_of_both_gateways_and_fences_a_third() -> anyhow::Result<()> {
    each_access(|testbed| {
        let (mut a, mut b, c) = (testbed.side("a")?, testbed.side("b")?, testbed.side("c")?);
        let mut source = a.open(&[])?;
        let (destination, mut third) = (b.open(MIGRATE)?, c.open(MIGRATE)?);
        source.write(1)?;
        a.host.gateway.kill9()?;
        let mut destination = destination.take_during(|| {
            testbed.wait_for_record("asker b#")?;
            b.host.restart()?;
            a.host.restart()
        })?;
        destination.reads(1)?;
        destination.end()?;
        source.ensure_fenced()?;
        third.ensure_fenced()
    })
}

#[test]
fn the_destination_waits_for_a_borrower_that_no_gateway_knows() -> anyhow::Result<()> {
    let testbed = Testbed::new(LENT_DEVICES)?;
    let (mut a, b) = (testbed.side("a")?, testbed.side("b")?);
    let mut source = a.open(&[])?;
    source.write(1)?;
    source.export.nebd.stop()?;
    let mut destination = b.open(MIGRATE)?.take_during(|| {
        testbed.wait_for_record("state yielding")?;
        a.host.restart()?;
        a.host.upgrade()?;
        b.host.gateway.wait_for_log("the source has not confirmed", RECOVERY_LIMIT)?;
        testbed.wait_for_record("state yielding")?;
        source.export.nebd.cont()
    })?;
    source.ensure_fenced()?;
    destination.reads(1)
}

#[test]
fn force_takes_a_device_from_a_silent_host_which_stops_when_it_returns() -> anyhow::Result<()> {
    let testbed = Testbed::new(LENT_DEVICES)?;
    let (mut a, b) = (testbed.side("a")?, testbed.side("b")?);
    let mut source = a.open(&[])?;
    a.host.gateway.kill9()?;
    b.refuses(&[], "--force if that host is off")?;
    let mut forced = b.open(MIGRATE)?;
    b.host.spline(&["export", "take-over", "--force", &b.volume])?;
    a.host.restart()?;
    wait_until("the file to be recalled", RECOVERY_LIMIT, || Ok(source.reads(0).err()))?;
    source.ensure_fenced()?;
    forced.write(1)?;
    // A holder that answers is fenced in order.
    testbed.side("c")?.open(&["--force"])?.reads(1)?;
    forced.ensure_fenced()
}

#[test]
fn a_host_that_has_restarted_gives_its_files_back() -> anyhow::Result<()> {
    let testbed = Testbed::new(LENT_DEVICES)?;
    let mut a =
        testbed.side_with("a", &format!("session_grace = \"10ms\"\n{}", testbed.section("a")))?;
    let mut source = a.open(&[])?;
    source.write(1)?;
    a.host.gateway.kill9()?;
    drop(source);
    a.host.restart()?;
    testbed.wait_for_record("state closed")?;
    testbed.side("b")?.open(&[])?.reads(1)
}

#[test]
fn both_gateways_need_the_section_and_a_reload_adds_it() -> anyhow::Result<()> {
    let testbed = Testbed::new(LENT_DEVICES)?;
    let (mut a, b) = (testbed.side_with("a", "")?, testbed.side("b")?);
    a.refuses(MIGRATE, "name its directory in [[shared_files]]")?;
    let mut source = a.open(&[])?;
    b.refuses(MIGRATE, "no gateway keeps a record")?;
    let config = a.host.dir.join("gateway-a.toml");
    std::fs::write(&config, std::fs::read_to_string(&config)? + &testbed.section("a"))?;
    a.host.upgrade()?;
    source.write(1)?;
    let mut destination = b.open(MIGRATE)?;
    destination.take()?;
    source.ensure_fenced()?;
    destination.reads(1)
}
