//! Features that were not offered, features that change while queues run, and protocol features
//! that were not negotiated.

use anyhow::ensure;
use spline_conformance::guest::fixture::play;
use spline_conformance::guest::message::{Verdict, request, u64s};
use vhost::VhostBackend;

#[test]
fn that_were_not_offered() -> anyhow::Result<()> {
    play(|fixture| {
        for bit in [0, 3, 4, 24, 33, 34, 40, 63] {
            let guest = fixture.greeted()?;
            guest.turned_down(request::SET_FEATURES, &u64s(&[guest.features | 1 << bit]), &[])?;
        }
        for bit in [8, 20, 40, 63] {
            let guest = fixture.greeted()?;
            guest.turned_down(request::SET_PROTOCOL_FEATURES, &u64s(&[1 << 3 | 1 << bit]), &[])?;
        }
        Ok(())
    })
}

#[test]
fn again_while_queues_run() -> anyhow::Result<()> {
    play(|fixture| {
        let mut guest = fixture.guest()?;
        guest.write(0, &[1; 512])?;
        // The same features again change nothing. QEMU sends them to turn the log on and off.
        guest.frontend.set_features(guest.features)?;
        ensure!(guest.read(0, 512)? == [1; 512]);
        // Other features: an error, a closed connection, or they apply when a queue starts again.
        let verdict =
            guest.raw.verdict(request::SET_FEATURES, &u64s(&[guest.features & !(1 << 13)]), &[])?;
        if verdict == Verdict::Accepted {
            guest.read(0, 512)?;
        }
        Ok(())
    })
}

#[test]
fn none_at_all() -> anyhow::Result<()> {
    play(|fixture| {
        let guest = fixture.greeted()?;
        // A legacy driver may be served or not, but must do no harm.
        let _ = guest.raw.verdict(request::SET_FEATURES, &u64s(&[0]), &[])?;
        Ok(())
    })
}
