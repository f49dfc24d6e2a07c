//! Ranges that end one byte after the end of the disk: ENOSPC for writes, EINVAL for other commands
//! (NBD proto.md, "Error values"). Ranges that end exactly at the end are served.

use anyhow::ensure;
use spline_conformance::fixture::{DISK, play};
use spline_conformance::raw::{Raw, cmd, errno};

#[test]
fn by_one_byte() -> anyhow::Result<()> {
    play(|fixture| {
        let mut raw = Raw::entered(&fixture.export)?;
        for range in
            [(DISK, 1), (DISK - 1, 2), (DISK - 511, 512), (DISK - 4096, 4097), (0, DISK as u32 + 1)]
        {
            for command in [cmd::READ, cmd::TRIM, cmd::CACHE] {
                raw.expect_errno((command, 0), range, &[], errno::EINVAL)?;
            }
            raw.expect_errno((cmd::WRITE_ZEROES, 0), range, &[], errno::ENOSPC)?;
            if range.1 <= 4097 {
                let data = vec![0xbb; range.1 as usize];
                raw.expect_errno((cmd::WRITE, 0), range, &data, errno::ENOSPC)?;
            }
        }
        // The part of the other client must not change, so the very last byte is only read.
        ensure!(raw.read(DISK - 1, 1)?.len() == 1);
        for command in [cmd::CACHE, cmd::READ] {
            raw.expect_errno((command, 0), (DISK - 512, 512), &[], 0)?;
        }
        ensure!(raw.bytes(512)?.len() == 512);
        let log = fixture.export.nebd.log()?;
        let told: Vec<_> =
            log.lines().filter(|line| line.contains("guest gets an error")).collect();
        ensure!(
            told.len() == 1 && told[0].contains("remedy="),
            "one line for all of them: {told:?}"
        );
        Ok(())
    })
}
