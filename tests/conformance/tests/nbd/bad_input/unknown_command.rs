//! Unknown commands: EINVAL, and the connection stays open. The server expects no data after them,
//! whatever their length is.

use spline_conformance::fixture::play;
use spline_conformance::raw::{Raw, cmd, errno, flag};

#[test]
fn is_invalid_and_the_connection_goes_on() -> anyhow::Result<()> {
    play(|fixture| {
        let mut raw = Raw::entered(&fixture.export)?;
        for command in (cmd::BLOCK_STATUS + 1..40).chain([255, 256, 0x7fff, 0x8000, 0xfffe, 0xffff])
        {
            for range in [(0, 0), (0, 512), (u64::MAX, u32::MAX)] {
                for flags in [0, flag::FUA, 0xffff] {
                    raw.expect_errno((command, flags), range, &[], errno::EINVAL)?;
                }
            }
        }
        raw.read(0, 512)?;
        let chunk = Raw::structured(&fixture.export)?.only_chunk((99, 0), (0, 512))?;
        anyhow::ensure!(chunk.errno() == errno::EINVAL, "{chunk:?}");
        Ok(())
    })
}
