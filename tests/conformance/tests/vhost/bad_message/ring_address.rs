//! Virtqueues outside the memory, half outside, misaligned or around the end of the address space,
//! and at guest addresses instead of addresses of the front-end.

use spline_conformance::guest::fixture::play;
use spline_conformance::guest::memory::{BYTES, GUEST, USER};
use spline_conformance::guest::message::{Verdict, request, u32s, u64s};
use vhost::VhostBackend;

#[test]
fn is_turned_down() -> anyhow::Result<()> {
    play(|fixture| {
        let good = [USER, USER + (64 << 10), USER + (32 << 10)];
        for part in 0..3 {
            for address in [
                0,
                1,
                GUEST,
                USER - 16,
                USER + BYTES,
                USER + BYTES - 16,
                USER + 1,
                u64::MAX - 15,
                u64::MAX,
            ] {
                // The three parts need an alignment of 16, 2 and 4, so an odd address is wrong for
                // all.
                let mut buffers = good;
                buffers[part] = address;
                let guest = fixture.greeted()?;
                guest.frontend.set_mem_table(&[guest.memory.region()])?;
                guest.frontend.set_vring_num(0, 128)?;
                let [descriptors, used, available] = buffers;
                let body = [u32s(&[0, 0]), u64s(&[descriptors, used, available, 0])].concat();
                let mut verdict = guest.raw.verdict(request::SET_VRING_ADDR, &body, &[])?;
                // At the latest when the queue starts.
                if verdict == Verdict::Accepted {
                    let kick = guest.rings[0].kick.fd();
                    verdict = guest.raw.verdict(request::SET_VRING_KICK, &u64s(&[0]), &[kick])?;
                }
                if verdict == Verdict::Accepted {
                    verdict = guest.raw.verdict(request::SET_VRING_ENABLE, &u32s(&[0, 1]), &[])?;
                }
                anyhow::ensure!(verdict != Verdict::Accepted, "part={part} address={address:#x}");
            }
        }
        Ok(())
    })
}
