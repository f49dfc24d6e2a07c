//! Extended headers in the wrong order, with payloads that do not belong, and with lengths that fit
//! nothing. The connection stays in step, or is closed.

use anyhow::ensure;
use spline_conformance::extended::{Extended, OPTION, PAYLOAD, request};
use spline_conformance::fixture::{DISK, play};
use spline_conformance::raw::{self, Raw, cmd, errno, opt, rep};

#[test]
fn they_replace_structured_replies_and_need_go() -> anyhow::Result<()> {
    play(|fixture| {
        let mut raw = Raw::haggling(fixture.socket())?;
        raw.expect(OPTION, &[0], &[rep::ERR_INVALID])?;
        raw.expect(OPTION, &[0; 6000], &[rep::ERR_TOO_BIG])?;
        for option in [opt::STRUCTURED_REPLY, OPTION, OPTION] {
            raw.expect(option, &[], &[rep::ACK])?;
        }
        raw.expect(opt::STRUCTURED_REPLY, &[], &[rep::ERR_EXT_HEADER_REQD])?;
        raw.cut_by(&raw::option(opt::EXPORT_NAME, fixture.name()))
    })
}

#[test]
fn payloads_of_refused_requests_are_skipped() -> anyhow::Result<()> {
    play(|fixture| {
        let mut client = Extended::entered(&fixture.export)?;
        client.expect((cmd::WRITE, PAYLOAD), (0, 512), &[1; 512], 0)?;
        let payload = request((cmd::WRITE_ZEROES, 0), 0, (0, 512));
        for command in
            [cmd::READ, cmd::FLUSH, cmd::TRIM, cmd::CACHE, cmd::WRITE_ZEROES, cmd::BLOCK_STATUS, 99]
        {
            client.expect((command, PAYLOAD), (7, 32), &payload, errno::EINVAL)?;
            client.expect((command, PAYLOAD), (0, 0), &[], errno::EINVAL)?;
        }
        client.expect((cmd::WRITE, PAYLOAD), (DISK, 32), &payload, errno::ENOSPC)?;
        client.expect((cmd::TRIM, PAYLOAD), (0, 32 << 20), &vec![0; 32 << 20], errno::EINVAL)?;
        ensure!(client.read(0, 512)? == [1; 512]);
        // For a compact client the flag is unknown, and announces nothing.
        let mut compact = Raw::entered(&fixture.export)?;
        compact.expect_errno((cmd::TRIM, PAYLOAD), (0, 32), &[], errno::EINVAL)?;
        compact.expect_errno((cmd::WRITE, PAYLOAD), (0, 32), &payload, errno::EINVAL)
    })
}

/// QEMU writes like this.
#[test]
fn a_write_has_its_data_also_without_the_flag() -> anyhow::Result<()> {
    play(|fixture| {
        let mut client = Extended::entered(&fixture.export)?;
        client.expect((cmd::WRITE, 0), (0, 512), &[1; 512], 0)?;
        client.expect((cmd::WRITE, 0), (DISK, 512), &[2; 512], errno::ENOSPC)?;
        ensure!(client.read(0, 512)? == [1; 512]);
        Ok(())
    })
}

#[test]
fn all_bits_of_a_length_count() -> anyhow::Result<()> {
    play(|fixture| {
        let mut client = Extended::entered(&fixture.export)?;
        for range in [(0, 1 << 32), (0, (1 << 32) + 512), (1 << 63, 1 << 63), (512, u64::MAX)] {
            for command in [cmd::READ, cmd::TRIM, cmd::CACHE, cmd::BLOCK_STATUS, cmd::FLUSH] {
                client.expect((command, 0), range, &[], errno::EINVAL)?;
            }
            client.expect((cmd::WRITE_ZEROES, 0), range, &[], errno::ENOSPC)?;
        }
        for command in [cmd::READ, cmd::WRITE, cmd::TRIM] {
            client.expect((command, 0), (512, 0), &[], 0)?;
        }
        Ok(())
    })
}

#[test]
fn what_can_not_be_skipped_closes_the_connection() -> anyhow::Result<()> {
    play(|fixture| {
        for bytes in [
            request((cmd::WRITE, 0), 1, (0, 1 << 32)),
            request((cmd::WRITE, PAYLOAD), 1, (0, (32 << 20) + 1)),
            request((cmd::WRITE, PAYLOAD), 1, (0, 1 << 32)),
            request((cmd::BLOCK_STATUS, PAYLOAD), 1, (0, u64::MAX)),
            raw::request(cmd::READ, 0, 1, (0, 512)).repeat(2),
        ] {
            Extended::entered(&fixture.export)?.raw.cut_by(&bytes)?;
        }
        Raw::structured(&fixture.export)?.cut_by(&request((cmd::READ, 0), 1, (0, 512)))
    })
}
