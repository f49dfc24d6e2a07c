//! The "do not fragment" flag. Without structured replies it is EINVAL, because the server did not
//! offer it. With them, a read is answered with one content chunk, including its holes (NBD
//! proto.md, "NBD_CMD_FLAG_DF").

use anyhow::ensure;
use spline_conformance::fixture::play;
use spline_conformance::raw::{Raw, chunk, cmd, errno, flag};

#[test]
fn without_structured_replies_is_invalid() -> anyhow::Result<()> {
    play(|fixture| {
        let mut raw = Raw::entered(&fixture.export)?;
        for range in [(0, 512), (0, 1 << 20), (0, 0)] {
            raw.expect_errno((cmd::READ, flag::DF), range, &[], errno::EINVAL)?;
        }
        raw.read(0, 512).map(drop)
    })
}

#[test]
fn one_chunk_over_data_and_holes() -> anyhow::Result<()> {
    play(|fixture| {
        let mut writer = Raw::entered(&fixture.export)?;
        writer.write(64 << 10, &[9; 4096])?;
        let mut raw = Raw::structured(&fixture.export)?;
        raw.ask((cmd::READ, 0), (0, 256 << 10), &[])?;
        let mut kinds = Vec::new();
        while let Some(part) = Some(raw.chunk()?) {
            kinds.push(part.kind);
            if part.done {
                break;
            }
        }
        ensure!(
            kinds == [chunk::OFFSET_HOLE, chunk::OFFSET_DATA, chunk::OFFSET_HOLE],
            "kinds={kinds:?}"
        );
        for length in [65_536u32, 256 << 10, 1 << 20] {
            let whole = raw.only_chunk((cmd::READ, flag::DF), (0, length))?;
            let (at, data) = whole.data.split_at(8);
            ensure!(whole.kind == chunk::OFFSET_DATA);
            ensure!(at == [0; 8] && data.len() == length as usize, "bytes={}", data.len());
            let expected = |at: usize| if (64 << 10..68 << 10).contains(&at) { 9 } else { 0 };
            ensure!(data.iter().enumerate().all(|(at, byte)| *byte == expected(at)));
        }
        // Other commands do not have the flag.
        raw.ask((cmd::BLOCK_STATUS, flag::DF), (0, 4096), &[])?;
        ensure!(raw.chunk()?.errno() == errno::EINVAL);
        Ok(())
    })
}
