//! The requests of `spline bench`, and their times. Must not know what limits them.

use crate::ui::progress::Progress;
use anyhow::{Context, anyhow};
use base2histogram::Histogram;
use bytes::Bytes;
use clap::ValueEnum;
use futures_util::{StreamExt, stream};
use serde::Serialize;
use spline_client::VolumeWriter;
use spline_types::{ByteRange, Fault};
use std::time::{Duration, Instant};

/// The size of a request that measures bandwidth,
pub(super) const LARGE_BYTES: u64 = 1 << 20;
/// and of the others.
const SMALL_BYTES: u64 = 4 << 10;
/// Requests in flight that fill the volume: enough for two chunks, which have different leaders.
const FILL_DEPTH: usize = 32;
/// The command gives up if no request ends for so long. Several elections take less.
const SILENCE_LIMIT: Duration = Duration::from_secs(30);
/// Bits of a time that its bucket keeps, so a percentile is exact to about 1 %.
const BUCKET_BITS: usize = 8;

/// In the order in which they run.
#[derive(Clone, Copy, PartialEq, Eq, Debug, ValueEnum, Serialize)]
#[serde(rename_all = "kebab-case")]
pub(super) enum Workload {
    /// Random reads of 4 KiB, one at a time
    ReadLatency,
    /// The same, 32 at a time
    ReadIops,
    /// Sequential reads of 1 MiB, 8 at a time
    ReadBandwidth,
    /// Random writes of 4 KiB, one at a time
    WriteLatency,
    /// The same, 32 at a time
    WriteIops,
    /// Sequential writes of 1 MiB, 8 at a time
    WriteBandwidth,
}

/// What a workload has reached.
#[derive(Serialize)]
pub(super) struct Speed {
    pub(super) iops: u64,
    pub(super) bytes_per_second: u64,
    pub(super) p50_us: u64,
    pub(super) p99_us: u64,
    pub(super) max_us: u64,
}

impl Workload {
    pub(super) fn name(self) -> String {
        self.to_possible_value().map(|value| value.get_name().to_owned()).unwrap_or_default()
    }

    pub(super) fn block_bytes(self) -> u64 {
        match self {
            Self::ReadBandwidth | Self::WriteBandwidth => LARGE_BYTES,
            _ => SMALL_BYTES,
        }
    }

    pub(super) fn depth(self) -> usize {
        match self {
            Self::ReadLatency | Self::WriteLatency => 1,
            Self::ReadIops | Self::WriteIops => 32,
            Self::ReadBandwidth | Self::WriteBandwidth => 8,
        }
    }

    /// Runs on a volume that is filled.
    pub(super) async fn run(
        self,
        writer: &VolumeWriter,
        time: Duration,
        mut progress: Progress,
    ) -> anyhow::Result<Speed> {
        let bytes = self.block_bytes();
        let writes = matches!(self, Self::WriteLatency | Self::WriteIops | Self::WriteBandwidth);
        let requests = Requests { writer, bytes, data: writes.then(|| noise(bytes)) };
        let blocks = writer.geometry().size / bytes;
        let block = |number: u64| match bytes {
            LARGE_BYTES => number % blocks,
            _ => rand::random_range(0..blocks),
        };

        let (mut times, mut max_us) = (Histogram::<()>::with_log_scale(BUCKET_BITS, 1), 0);
        let begun = Instant::now();
        let chosen = (0..).take_while(|_| begun.elapsed() < time).map(block);
        let note = |took: Duration| {
            let micros = took.as_micros() as u64;
            times.record(micros);
            max_us = max_us.max(micros);
            progress.show(begun.elapsed().as_secs(), Some(time.as_secs()));
        };
        requests.send(chosen, self.depth(), note).await?;

        let per_second = times.total() as f64 / begun.elapsed().as_secs_f64();
        let [p50_us, p99_us] = [0.5, 0.99].map(|share| times.percentile(share).min(max_us));
        let bytes_per_second = (per_second * bytes as f64) as u64;
        Ok(Speed { iops: per_second.round() as u64, bytes_per_second, p50_us, p99_us, max_us })
    }
}

/// Writes the whole volume. Holes would be read without a disk.
pub(super) async fn fill(writer: &VolumeWriter, mut progress: Progress) -> anyhow::Result<()> {
    let requests = Requests { writer, bytes: LARGE_BYTES, data: Some(noise(LARGE_BYTES)) };
    let (size, mut done) = (writer.geometry().size, 0);
    let note = |_| {
        done += LARGE_BYTES;
        progress.show(done, Some(size));
    };
    requests.send(0..size / LARGE_BYTES, FILL_DEPTH, note).await
}

/// Data that no disk can compress.
fn noise(bytes: u64) -> Bytes {
    let mut data = vec![0; bytes as usize];
    rand::fill(&mut data[..]);
    data.into()
}

/// Requests of one size and kind.
struct Requests<'a> {
    writer: &'a VolumeWriter,
    bytes: u64,
    /// `None` for reads.
    data: Option<Bytes>,
}

impl Requests<'_> {
    /// Sends one for each of `blocks`, so many at once, and calls `note` with the time of each.
    async fn send(
        &self,
        mut blocks: impl Iterator<Item = u64>,
        depth: usize,
        mut note: impl FnMut(Duration),
    ) -> anyhow::Result<()> {
        let blocks: &mut dyn Iterator<Item = u64> = &mut blocks;
        let mut answers = stream::iter(blocks).map(|block| self.one(block)).buffer_unordered(depth);
        loop {
            let answer =
                tokio::time::timeout(SILENCE_LIMIT, answers.next()).await.map_err(|_| {
                    anyhow!("requests get no answer, see spline status: waited={SILENCE_LIMIT:?}")
                })?;
            match answer {
                None => return Ok(()),
                Some(Err(Fault::NoSpace)) => anyhow::bail!(
                    "the pool or the tenant has no room for the scratch volume beside what guests \
                     may need; choose a smaller --size, see spline df"
                ),
                Some(took) => note(took.context("a request has failed, see spline status")?),
            }
        }
    }

    async fn one(&self, block: u64) -> Result<Duration, Fault> {
        let (offset, begun) = (block * self.bytes, Instant::now());
        match &self.data {
            Some(data) => self.writer.write(offset, data.clone()).await?,
            None => {
                let range = ByteRange::new(offset, self.bytes).ok_or(Fault::Internal)?;
                self.writer.read(range).await?;
            }
        }
        Ok(begun.elapsed())
    }
}
