//! Requests of length zero. The specification leaves the answer open, but the connection must stay
//! open. This server answers success at once. It refuses offsets past the end of the disk (ENOSPC
//! for writes, else EINVAL) and a block status (EINVAL).

use anyhow::ensure;
use spline_conformance::fixture::{DISK, play};
use spline_conformance::raw::{Raw, chunk, cmd, errno, flag};

#[test]
fn by_simple_replies() -> anyhow::Result<()> {
    play(|fixture| {
        let mut raw = Raw::entered(&fixture.export)?;
        for command in [cmd::READ, cmd::WRITE, cmd::TRIM, cmd::CACHE, cmd::WRITE_ZEROES] {
            for offset in [0, 1, 4096, DISK - 1, DISK] {
                raw.expect_errno((command, 0), (offset, 0), &[], 0)?;
                raw.expect_errno((command, flag::FUA), (offset, 0), &[], 0)?;
            }
            let past = if matches!(command, cmd::WRITE | cmd::WRITE_ZEROES) {
                errno::ENOSPC
            } else {
                errno::EINVAL
            };
            for offset in [DISK + 1, u64::MAX] {
                raw.expect_errno((command, 0), (offset, 0), &[], past)?;
            }
        }
        // A flush has no range.
        raw.expect_errno((cmd::FLUSH, 0), (0, 0), &[], 0)?;
        raw.expect_errno((cmd::FLUSH, 0), (0, 512), &[], errno::EINVAL)?;
        raw.expect_errno((cmd::FLUSH, 0), (512, 0), &[], errno::EINVAL)?;
        raw.read(0, 512).map(drop)
    })
}

#[test]
fn by_structured_replies() -> anyhow::Result<()> {
    play(|fixture| {
        let mut raw = Raw::structured(&fixture.export)?;
        let none = raw.only_chunk((cmd::READ, 0), (0, 0))?;
        ensure!(none.kind == chunk::NONE && none.data.is_empty(), "{none:?}");
        for (command, offset) in
            [(cmd::READ, DISK + 1), (cmd::READ, u64::MAX), (cmd::BLOCK_STATUS, 0)]
        {
            let refused = raw.only_chunk((command, 0), (offset, 0))?;
            ensure!(refused.errno() == errno::EINVAL, "{refused:?}");
            // An error chunk with an offset must name an offset within the request, which is empty.
            ensure!(refused.kind == chunk::ERROR, "{refused:?}");
        }
        Ok(())
    })
}
