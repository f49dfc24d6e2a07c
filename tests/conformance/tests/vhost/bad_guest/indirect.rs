//! Indirect descriptor tables. Valid ones work, also after other descriptors. These break the
//! queue: bad sizes, tables in tables, tables before other descriptors, tables outside the memory,
//! and tables that were not negotiated.

use anyhow::ensure;
use spline_conformance::guest::fixture::play;
use spline_conformance::guest::ring::{Desc, INDIRECT, NEXT, WRITE};
use spline_conformance::guest::{Guest, OK, Setup, UNANSWERED, feature, read_request};

fn setup() -> Setup {
    Setup { features: feature::INDIRECT, ..Setup::default() }
}

/// A read of one sector in three descriptors, and the address of its status.
fn read(guest: &mut Guest) -> anyhow::Result<(Vec<Desc>, u64)> {
    let buffers = guest.allocate(&read_request(0, 512))?;
    let flags = [NEXT, NEXT | WRITE, WRITE];
    let descs = buffers.iter().zip(flags).zip(1..);
    let descs =
        descs.map(|((&(address, length), flags), next)| Desc { address, length, flags, next });
    Ok((descs.collect(), buffers[2].0))
}

/// Writes a table to memory, this many bytes away from its alignment. Returns its address.
fn table(guest: &mut Guest, descs: &[Desc], off: u64) -> anyhow::Result<u64> {
    let bytes: Vec<u8> = descs.iter().flat_map(Desc::bytes).collect();
    let address = guest.memory.take(bytes.len() as u64 + 32)?.next_multiple_of(16) + off;
    guest.memory.write(address, &bytes)?;
    Ok(address)
}

/// The descriptor of a table.
fn indirect(address: u64, length: u32) -> Desc {
    Desc { address, length, flags: INDIRECT, next: 0 }
}

fn point(guest: &mut Guest, desc: Desc) -> anyhow::Result<()> {
    guest.rings[0].set(&guest.memory, 0, desc)?;
    guest.offer(0, 0)
}

#[test]
fn well_formed() -> anyhow::Result<()> {
    play(|fixture| {
        for off in [0, 1, 8] {
            let mut guest = fixture.guest_as(setup())?;
            let (descs, status) = read(&mut guest)?;
            let address = table(&mut guest, &descs, off)?;
            point(&mut guest, indirect(address, 48))?;
            ensure!(guest.used(0)? == (0, 513), "off={off}");
            ensure!(guest.memory.read(status, 1)? == [OK], "off={off}");
        }
        // After direct descriptors, at the end of a chain (virtio 1.2, 2.7.5.3.2).
        let mut guest = fixture.guest_as(setup())?;
        let (descs, status) = read(&mut guest)?;
        let rest = [Desc { next: 1, ..descs[1] }, descs[2]];
        let address = table(&mut guest, &rest, 0)?;
        guest.rings[0].set(&guest.memory, 5, indirect(address, 32))?;
        point(&mut guest, Desc { next: 5, ..descs[0] })?;
        ensure!(
            guest.used(0)? == (0, 513) && guest.memory.read(status, 1)? == [OK],
            "behind another descriptor"
        );
        Ok(())
    })
}

#[test]
fn longer_than_the_queue() -> anyhow::Result<()> {
    play(|fixture| {
        // virtio 1.2, 2.7.5.3.1 forbids this to drivers, but QEMU accepts it. The request may be
        // served, or break the queue.
        let mut guest = fixture.guest_as(Setup { size: 8, ..setup() })?;
        let buffers = guest.allocate(&read_request(0, 512))?;
        let mut descs = vec![Desc { address: buffers[0].0, length: 16, flags: NEXT, next: 1 }];
        descs.extend((0..512).map(|at| Desc {
            address: buffers[1].0 + at,
            length: 1,
            flags: NEXT | WRITE,
            next: at as u16 + 2,
        }));
        descs.push(Desc { address: buffers[2].0, length: 1, flags: WRITE, next: 0 });
        let address = table(&mut guest, &descs, 0)?;
        point(&mut guest, indirect(address, descs.len() as u32 * 16))?;
        spline_harness::wait_until("an end", spline_conformance::guest::PATIENCE, || {
            let status = guest.memory.read(buffers[2].0, 1)?[0];
            ensure!(status == OK || status == UNANSWERED, "status={status}");
            Ok((status == OK || guest.rings[0].error.is_rung()?).then_some(()))
        })?;
        guest.repair(0)
    })
}

#[test]
fn of_a_wrong_size() -> anyhow::Result<()> {
    play(|fixture| {
        for length in [0, 1, 15, 17, 47, 16 * 1025, 0x10_0000, 0xffff_fff0, 0xffff_ffff] {
            fixture.breaks(setup(), |guest| {
                let (descs, _) = read(guest)?;
                let address = table(guest, &descs, 0)?;
                point(guest, indirect(address, length))
            })?;
        }
        Ok(())
    })
}

#[test]
fn within_another() -> anyhow::Result<()> {
    play(|fixture| {
        fixture.breaks(setup(), |guest| {
            let (descs, _) = read(guest)?;
            let inner = table(guest, &descs, 0)?;
            let outer = table(guest, &[indirect(inner, 48)], 0)?;
            point(guest, indirect(outer, 16))
        })?;
        fixture.breaks(setup(), |guest| {
            // The table refers to itself.
            let address = table(guest, &[Desc { address: 0, length: 0, flags: 0, next: 0 }], 0)?;
            let own = indirect(address, 16);
            guest.memory.write(address, &own.bytes())?;
            point(guest, own)
        })
    })
}

#[test]
fn in_front_of_other_descriptors() -> anyhow::Result<()> {
    play(|fixture| {
        fixture.breaks(setup(), |guest| {
            let (descs, _) = read(guest)?;
            let address = table(guest, &descs, 0)?;
            guest.rings[0].set(&guest.memory, 1, descs[2])?;
            point(guest, Desc { address, length: 48, flags: INDIRECT | NEXT, next: 1 })
        })
    })
}

#[test]
fn that_loop_or_go_astray() -> anyhow::Result<()> {
    play(|fixture| {
        for next in [0, 1, 3, 65_535] {
            fixture.breaks(setup(), |guest| {
                let (mut descs, _) = read(guest)?;
                descs[1].next = next;
                let address = table(guest, &descs, 0)?;
                point(guest, indirect(address, 48))
            })?;
        }
        Ok(())
    })
}

#[test]
fn outside_memory() -> anyhow::Result<()> {
    play(|fixture| {
        for address in
            [0, 0x1000, 0x3fff_fff0, 0x4000_0000 + (16 << 20) - 16, u64::MAX - 15, u64::MAX]
        {
            fixture.breaks(setup(), |guest| point(guest, indirect(address, 48)))?;
        }
        Ok(())
    })
}

#[test]
fn that_were_not_agreed_upon() -> anyhow::Result<()> {
    play(|fixture| {
        fixture.breaks(Setup::default(), |guest| {
            let (descs, _) = read(guest)?;
            let address = table(guest, &descs, 0)?;
            point(guest, indirect(address, 48))
        })
    })
}
