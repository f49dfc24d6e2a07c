//! Writes to a device that was offered as read-only (virtio 1.2, 5.2.6.2: IOERR; what is not
//! offered: UNSUPP).

use anyhow::ensure;
use spline_conformance::guest::fixture::play_as;
use spline_conformance::guest::{IOERR, UNSUPP, feature, kind, range_request, write_request};
use spline_harness::vhost::DeviceOptions;
use vhost::VhostBackend;

#[test]
fn is_refused() -> anyhow::Result<()> {
    play_as(DeviceOptions { read_only: true, ..DeviceOptions::default() }, |fixture| {
        let mut guest = fixture.guest()?;
        ensure!(guest.frontend.get_features()? & feature::READ_ONLY != 0, "it does not say so");
        guest.expect(&write_request(0, vec![1; 512]), IOERR)?;
        for kind in [kind::DISCARD, kind::WRITE_ZEROES] {
            let status = guest.status(0, &range_request(kind, 0, 8, 0))?;
            ensure!(status == IOERR || status == UNSUPP, "kind={kind} status={status}");
        }
        ensure!(guest.read(0, 512)? == [0; 512], "something was written");
        Ok(())
    })
}
