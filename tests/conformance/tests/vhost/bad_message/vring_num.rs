//! Invalid queue sizes: zero, not a power of two, or above the device's limit.

use spline_conformance::guest::fixture::play;
use spline_conformance::guest::message::{Verdict, request, u32s, u64s};

#[test]
fn is_turned_down() -> anyhow::Result<()> {
    play(|fixture| {
        for size in [0, 3, 100, 127, 2048, 32_768, 65_535, 65_536 + 128, u32::MAX] {
            let mut guest = fixture.greeted()?;
            let verdict = guest.raw.verdict(request::SET_VRING_NUM, &u32s(&[0, size]), &[])?;
            // Or when the queue starts.
            if verdict == Verdict::Accepted {
                vhost::VhostBackend::set_mem_table(&guest.frontend, &[guest.memory.region()])?;
                let at = guest.addresses(0);
                let addresses = [at.desc_table_addr, at.used_ring_addr, at.avail_ring_addr, 0];
                let body = [u32s(&[0, 0]), u64s(&addresses)].concat();
                guest.turned_down(request::SET_VRING_ADDR, &body, &[])?;
            }
            guest.rings.clear();
        }
        Ok(())
    })
}
