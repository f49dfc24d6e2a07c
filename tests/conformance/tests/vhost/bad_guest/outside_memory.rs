//! Buffers outside the guest's memory: before it, after it, half inside, at addresses of the
//! front-end, and around the end of the address space.

use spline_conformance::guest::fixture::play;
use spline_conformance::guest::memory::{BYTES, GUEST, USER};
use spline_conformance::guest::ring::{Desc, WRITE};
use spline_conformance::guest::{Setup, header, kind};

#[test]
fn breaks_the_queue() -> anyhow::Result<()> {
    play(|fixture| {
        for (address, length) in [
            (0, 512),
            (GUEST - 512, 512),
            (GUEST - 1, 512),
            (GUEST + BYTES - 511, 512),
            (GUEST + BYTES, 512),
            (GUEST, u32::MAX),
            (GUEST + BYTES - 512, 0x8000_0000),
            (USER, 512),
            (u64::MAX, 512),
            (u64::MAX - 511, 512),
            (u64::MAX - 510, 512),
            (u64::MAX - 0xffff_fffe, u32::MAX),
        ] {
            for flags in [0, WRITE] {
                fixture.fails(Setup::default(), |guest| {
                    let kind = if flags == 0 { kind::OUT } else { kind::IN };
                    guest.ask_with(header(kind, 0), &[Desc { address, length, flags, next: 0 }])
                })?;
            }
        }
        Ok(())
    })
}
