//! Requests for more than 32 MiB. A read is refused. A write is refused after its data was skipped;
//! if it is extremely long, the server closes the connection. Commands without data may cover the
//! whole disk.

use anyhow::ensure;
use spline_conformance::fixture::{DISK, play};
use spline_conformance::raw::{Raw, cmd, errno, request};

const LIMIT: u32 = 32 << 20;

#[test]
fn reads_are_refused() -> anyhow::Result<()> {
    play(|fixture| {
        let mut raw = Raw::entered(&fixture.export)?;
        for length in [LIMIT + 1, DISK as u32, 1 << 31, u32::MAX] {
            raw.expect_errno((cmd::READ, 0), (0, length), &[], errno::EINVAL)?;
        }
        raw.read(0, 512).map(drop)
    })
}

#[test]
fn writes_are_skipped_without_taking_memory() -> anyhow::Result<()> {
    play(|fixture| {
        let mut raw = Raw::entered(&fixture.export)?;
        for length in [LIMIT + 1, LIMIT + 4096] {
            raw.expect_errno(
                (cmd::WRITE, 0),
                (0, length),
                &vec![0xbb; length as usize],
                errno::EINVAL,
            )?;
        }
        ensure!(raw.read(0, 4096)? == vec![0; 4096], "a refused write was executed");
        Ok(())
    })
}

#[test]
fn writes_without_end_close_the_connection() -> anyhow::Result<()> {
    play(|fixture| {
        for length in [2 * LIMIT + 1, 1 << 31, u32::MAX] {
            let mut raw = Raw::entered(&fixture.export)?;
            raw.cut_by(&[&request(cmd::WRITE, 0, 1, (0, length))[..], &[0xbb; 4096]].concat())?;
        }
        ensure!(Raw::entered(&fixture.export)?.read(0, 4096)? == vec![0; 4096]);
        Ok(())
    })
}

#[test]
fn promised_data_that_never_comes_takes_no_memory() -> anyhow::Result<()> {
    play(|fixture| {
        // Each client announces a write of 32 MiB, which is allowed, and sends no data.
        let mut promises = Vec::new();
        for _ in 0..16 {
            let mut raw = Raw::entered(&fixture.export)?;
            raw.send(&request(cmd::WRITE, 0, 1, (0, LIMIT)))?;
            raw.send(&[0xbb; 1000])?;
            promises.push(raw);
        }
        fixture.works()
    })
}

#[test]
fn commands_without_data_may_be_as_long_as_the_disk() -> anyhow::Result<()> {
    play(|fixture| {
        let mut raw = Raw::entered(&fixture.export)?;
        // Keep away from the part of the other client.
        let most = (DISK - (1 << 20)) as u32;
        raw.write(0, &[0xbb; 4096])?;
        for command in [cmd::WRITE_ZEROES, cmd::TRIM] {
            raw.expect_errno((command, 0), (0, most), &[], 0)?;
        }
        raw.expect_errno((cmd::CACHE, 0), (0, DISK as u32), &[], 0)?;
        ensure!(raw.read(0, 4096)? == vec![0; 4096]);
        for (command, wanted) in [(cmd::WRITE_ZEROES, errno::ENOSPC), (cmd::TRIM, errno::EINVAL)] {
            raw.expect_errno((command, 0), (0, u32::MAX), &[], wanted)?;
        }
        Ok(())
    })
}
