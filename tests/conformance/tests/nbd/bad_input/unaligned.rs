//! Offsets and lengths without any alignment: served, because the announced minimum block size is
//! one byte.

use anyhow::ensure;
use spline_conformance::fixture::play;
use spline_conformance::pattern;
use spline_conformance::raw::{INFO_BLOCK_SIZE, Raw};

const RANGES: [(u64, u32); 6] = [(1, 512), (0, 1), (511, 1), (513, 1023), (4095, 2), (0, 511)];

#[test]
fn served_whether_the_client_asked_for_the_block_size_or_not() -> anyhow::Result<()> {
    play(|fixture| {
        let mut knows = Raw::haggling(fixture.socket())?;
        knows.go(fixture.name(), &[INFO_BLOCK_SIZE])?;
        for mut raw in [knows, Raw::entered(&fixture.export)?] {
            let mut expected = pattern(1, 0, 8192);
            raw.write(0, &expected)?;
            for (seed, (offset, length)) in RANGES.into_iter().enumerate() {
                let data = pattern(100 + seed as u64, offset, length as usize);
                raw.write(offset, &data)?;
                expected[offset as usize..][..length as usize].copy_from_slice(&data);
                ensure!(raw.read(offset, length)? == data, "offset={offset} length={length}");
            }
            ensure!(raw.read(0, 8192)? == expected, "a neighbour was touched");
        }
        Ok(())
    })
}
