//! The available ring names a descriptor that the table does not have.

use spline_conformance::guest::Setup;
use spline_conformance::guest::fixture::play;

#[test]
fn breaks_the_queue() -> anyhow::Result<()> {
    play(|fixture| {
        for head in [128, 1024, 65_535] {
            fixture.breaks(Setup::default(), |guest| guest.offer(0, head))?;
        }
        Ok(())
    })
}
