//! The log of changed memory: impossible ones are refused, and a guest that is copied by a valid
//! one continues where it stopped.

use anyhow::ensure;
use rustix::fs::MemfdFlags;
use spline_conformance::guest::fixture::{Fixture, SECTORS, play, play_unlent};
use spline_conformance::guest::memory::{BYTES, GUEST, Memory};
use spline_conformance::guest::message::{request, u64s};
use spline_conformance::guest::{Guest, IOERR, OK, Piece, Setup, feature, header, kind};
use std::fs::File;
use std::os::fd::AsFd;
use std::os::unix::fs::FileExt;
use vhost::{VhostBackend, VringConfigData};

const PAGE: u64 = 4096;
/// Bytes of the smallest log that covers the guest's memory.
const LOG_BYTES: u64 = (GUEST + BYTES) / PAGE / 8;

fn log_file(bytes: u64) -> anyhow::Result<File> {
    let file = File::from(rustix::fs::memfd_create("log", MemfdFlags::CLOEXEC)?);
    file.set_len(bytes)?;
    Ok(file)
}

/// Turns a new log on, in the order in which QEMU does.
fn begin_log(guest: &Guest, bytes: u64) -> anyhow::Result<File> {
    let log = log_file(bytes)?;
    guest.raw.call(request::SET_LOG_BASE, &u64s(&[bytes, 0]), &[log.as_fd()])?;
    guest.frontend.set_features(guest.features | feature::LOG_ALL)?;
    for (queue, ring) in guest.rings.iter().enumerate() {
        let logged =
            VringConfigData { flags: 1, log_addr: Some(ring.used), ..guest.addresses(queue) };
        guest.frontend.set_vring_addr(queue, &logged)?;
    }
    Ok(log)
}

/// A request whose buffer spans several pages.
fn asking(kind: u32, sector: u64) -> [Piece; 3] {
    [Piece::Out(header(kind, sector)), Piece::In(3 * PAGE as u32), Piece::In(1)]
}

#[test]
fn that_is_impossible() -> anyhow::Result<()> {
    play(|fixture| {
        let log = log_file(1 << 20)?;
        for (bytes, offset) in
            [(LOG_BYTES - 1, 0), (0, 0), (2 << 20, 0), (u64::MAX, 0), (LOG_BYTES, u64::MAX)]
        {
            fixture.guest()?.turned_down(
                request::SET_LOG_BASE,
                &u64s(&[bytes, offset]),
                &[log.as_fd()],
            )?;
        }
        // A log that vanishes harms only its front-end.
        let mut guest = fixture.guest()?;
        begin_log(&guest, LOG_BYTES)?.set_len(0)?;
        guest.read(0, 512).map(drop)
    })
}

#[test]
fn of_a_lent_file() -> anyhow::Result<()> {
    play(migrates)
}

#[test]
fn of_a_volume_that_the_gateway_serves() -> anyhow::Result<()> {
    play_unlent(migrates)
}

fn migrates(fixture: &mut Fixture) -> anyhow::Result<()> {
    let mut guest = fixture.guest_as(Setup { queues: 2, inflight: true, ..Setup::default() })?;
    guest.write(0, &[7; 3 * PAGE as usize])?;
    // The first migration is cancelled after the stop.
    begin_log(&guest, LOG_BYTES)?;
    (0..2).try_for_each(|queue| guest.frontend.get_vring_base(queue).map(drop))?;
    guest.start()?;

    begin_log(&guest, LOG_BYTES)?;
    let log = begin_log(&guest, 2 * LOG_BYTES)?;
    let mut chains = Vec::new();
    for (queue, kind, sector, status) in [
        (0, kind::IN, 0, OK),
        (1, kind::IN, 0, OK),
        (0, kind::GET_ID, 0, OK),
        (1, kind::IN, SECTORS, IOERR),
    ] {
        chains.push((queue, guest.describe(queue, &asking(kind, sector))?, status));
        guest.memory.take(2 * PAGE)?;
    }
    let untaken = guest.describe(0, &asking(kind::IN, 0))?;
    let copy = Memory::new()?;
    copy.write(GUEST, &guest.memory.read(GUEST, BYTES as usize)?)?;
    for (queue, chain, status) in chains {
        guest.offer(queue, chain.head)?;
        ensure!(guest.finish(queue, &chain)? == status, "{chain:?}");
    }
    ensure!([guest.frontend.get_vring_base(0)?, guest.frontend.get_vring_base(1)?] == [3, 2]);
    guest.rings[0].offer(&guest.memory, untaken.head)?;

    let mut bits = vec![0; LOG_BYTES as usize];
    log.read_exact_at(&mut bits, 0)?;
    let marked = (0..8 * LOG_BYTES).filter(|page| bits[*page as usize / 8] >> (page % 8) & 1 == 1);
    // A front-end knows by itself what the guest has written.
    for address in
        marked.map(|page| page * PAGE).chain(guest.rings.iter().map(|ring| ring.available))
    {
        copy.write(address, &guest.memory.read(address, PAGE as usize)?)?;
    }
    ensure!(
        copy.read(GUEST, BYTES as usize)? == guest.memory.read(GUEST, BYTES as usize)?,
        "a page has changed without a mark"
    );

    // The destination has the copy, no record, and no notification.
    (guest.memory.file, guest.inflight) = (copy.file, None);
    guest.reconnect(fixture.socket())?;
    ensure!(guest.finish(0, &untaken)? == OK);
    ensure!(guest.memory.read(untaken.pieces[1].0, 512)? == [7; 512]);
    ensure!(
        guest.frontend.get_vring_base(0)? == 4 && guest.rings[0].unseen(&guest.memory)? == 0,
        "answered twice"
    );
    Ok(())
}
