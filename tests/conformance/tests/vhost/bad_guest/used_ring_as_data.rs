//! Buffers that overlap the queue itself: the guest only damages its own queue.

use anyhow::ensure;
use spline_conformance::guest::fixture::play;
use spline_conformance::guest::ring::{Desc, WRITE};
use spline_conformance::guest::{Guest, PATIENCE, Piece, Setup, header, kind};
use spline_harness::wait_until;

/// Reads a sector full of `byte` to a place within the queue.
fn into(guest: &mut Guest, buffer: u64, byte: u8) -> anyhow::Result<u64> {
    guest.write(0, &[byte; 512])?;
    let data = Desc { address: buffer, length: 512, flags: WRITE, next: 0 };
    guest.ask_with(header(kind::IN, 0), &[data])
}

#[test]
fn only_the_queue_suffers() -> anyhow::Result<()> {
    play(|fixture| {
        for byte in [0, 0xff] {
            for part in 0..3 {
                let mut guest = fixture.guest_as(Setup::default())?;
                let ring = &guest.rings[0];
                let buffer = [ring.used, ring.available, ring.descriptors][part];
                let status = into(&mut guest, buffer, byte)?;
                wait_until("an end", PATIENCE, || {
                    let answered = guest.memory.read(status, 1)?[0] != 0xff;
                    Ok((answered || guest.rings[0].error.is_rung()?).then_some(()))
                })?;
                guest.rings[0].kick.ring()?;
                drop(guest);
                fixture.works(false)?;
            }
        }
        Ok(())
    })
}

#[test]
fn the_used_ring_is_written_out() -> anyhow::Result<()> {
    play(|fixture| {
        let mut guest = fixture.guest()?;
        let data = Desc { address: guest.rings[0].used, length: 512, flags: 0, next: 0 };
        let status = guest.ask_with(header(kind::OUT, 8), &[data])?;
        guest.used(0)?;
        ensure!(guest.memory.read(status, 1)? == [0]);
        Ok(())
    })
}

#[test]
fn data_status_and_header_in_one_place() -> anyhow::Result<()> {
    play(|fixture| {
        let mut guest = fixture.guest()?;
        let buffer = guest.allocate(&[Piece::Out(header(kind::IN, 0))])?[0].0;
        let parts = [
            Desc { address: buffer, length: 16, flags: 0, next: 0 },
            Desc { address: buffer, length: 512, flags: WRITE, next: 0 },
            Desc { address: buffer, length: 1, flags: WRITE, next: 0 },
        ];
        for _ in 0..10 {
            guest.memory.write(buffer, &header(kind::IN, 0))?;
            let head = guest.rings[0].chain(&guest.memory, &parts)?;
            guest.offer(0, head)?;
            guest.used(0)?;
        }
        Ok(())
    })
}
