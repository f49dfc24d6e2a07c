//! The load generator for NBD and NVMe/TCP: one connection, one thread, and a fixed number of
//! requests in flight.
//!
//! Called by `main` in addition to fio, so that no result depends on the behaviour of one client.
//! It sends the next request as soon as an answer arrives, so the number in flight is always the
//! requested one. Must not know which server it measures.

use crate::fio::{Measurement, Workload};
use anyhow::{Context, ensure};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use spline_harness::nbd::{Connection, Kind, Receiver, Sender};
use std::path::Path;
use std::time::{Duration, Instant};

/// Time limit of the handshake.
const HANDSHAKE: Duration = Duration::from_secs(10);

/// Runs `workload` for `seconds` on the first `span_bytes` of the export at a unix socket.
///
/// # Errors
/// Those of the connection, and the first failed request.
pub fn run(
    socket: &Path,
    export: &str,
    workload: &Workload,
    span_bytes: u64,
    seconds: u32,
) -> anyhow::Result<Measurement> {
    run_while(socket, export, workload, span_bytes, |ran| ran < Duration::from_secs(seconds.into()))
}

/// Like [`run`], for as long as `goes_on` says, which gets the time so far.
///
/// # Errors
/// As [`run`].
pub fn run_while(
    socket: &Path,
    export: &str,
    workload: &Workload,
    span_bytes: u64,
    goes_on: impl Fn(Duration) -> bool,
) -> anyhow::Result<Measurement> {
    let connection = Connection::open(socket, export, HANDSHAKE)?;
    let span_bytes = span_bytes.min(connection.size());
    let mut client = connection.split()?;
    let figures = run_on(&mut client, workload, span_bytes, goes_on)?;
    client.0.send(Kind::Disconnect, 0, 0, 0, &[]).map(|()| figures)
}

/// A connection of some protocol.
pub(crate) trait Client {
    /// Begins a read or a write of as many bytes as `data` has.
    fn send(&mut self, kind: Kind, slot: usize, offset: u64, data: &[u8]) -> anyhow::Result<()>;
    /// Waits for a success, and returns its slot.
    fn receive(&mut self, kind: Kind, data: &mut [u8]) -> anyhow::Result<usize>;
}

impl Client for (Sender, Receiver) {
    fn send(&mut self, kind: Kind, slot: usize, offset: u64, data: &[u8]) -> anyhow::Result<()> {
        let sent = if kind == Kind::Write { data } else { &[] };
        self.0.send(kind, slot as u64, offset, data.len() as u32, sent)
    }

    fn receive(&mut self, kind: Kind, data: &mut [u8]) -> anyhow::Result<usize> {
        let reply = self.1.reply()?.context("the server closed the connection")?;
        ensure!(reply.errno == 0, "request failed: kind={kind:?} errno={}", reply.errno);
        if kind == Kind::Read {
            self.1.data(data)?;
        }
        Ok(reply.cookie as usize)
    }
}

/// Like [`run_while`], on any connection.
pub(crate) fn run_on(
    client: &mut dyn Client,
    workload: &Workload,
    span_bytes: u64,
    goes_on: impl Fn(Duration) -> bool,
) -> anyhow::Result<Measurement> {
    let blocks = span_bytes / u64::from(workload.block_bytes);
    ensure!(
        blocks > 0,
        "the span holds no block: span={span_bytes} block={}",
        workload.block_bytes
    );

    // A reader must not follow a writer beside it from block to block.
    let mut random = StdRng::seed_from_u64(0x5eed + u64::from(workload.rw.contains("read")));
    let mut data = vec![0; workload.block_bytes as usize];
    random.fill(&mut data[..]);

    let load = Load {
        client,
        kind: if workload.rw.contains("read") { Kind::Read } else { Kind::Write },
        is_random: workload.rw.starts_with("rand"),
        block_bytes: workload.block_bytes,
        blocks,
        random,
        data,
        sent: 0,
        begun: vec![Instant::now(); workload.depth as usize],
    };
    load.run(goes_on)
}

struct Load<'a> {
    client: &'a mut dyn Client,
    kind: Kind,
    is_random: bool,
    block_bytes: u32,
    blocks: u64,
    random: StdRng,
    data: Vec<u8>,
    sent: u64,
    /// When each slot's request was sent; the slot is the cookie.
    begun: Vec<Instant>,
}

impl Load<'_> {
    fn run(mut self, goes_on: impl Fn(Duration) -> bool) -> anyhow::Result<Measurement> {
        let mut latencies = Vec::new();
        let started = Instant::now();
        for slot in 0..self.begun.len() {
            self.send(slot)?;
        }
        let mut in_flight = self.begun.len();
        while in_flight > 0 {
            let slot = self.client.receive(self.kind, &mut self.data)?;
            let now = Instant::now();
            latencies.push((now - self.begun[slot]).as_secs_f64() * 1e6);
            if goes_on(now - started) {
                self.send(slot)?;
            } else {
                in_flight -= 1;
            }
        }
        Ok(figures(latencies, started.elapsed()))
    }

    fn send(&mut self, slot: usize) -> anyhow::Result<()> {
        let block = if self.is_random {
            self.random.random_range(0..self.blocks)
        } else {
            self.sent % self.blocks
        };
        self.sent += 1;
        let offset = block * u64::from(self.block_bytes);
        self.begun[slot] = Instant::now();
        self.client.send(self.kind, slot, offset, &self.data)
    }
}

/// The results for these latencies in microseconds, which were measured within `elapsed`.
pub fn figures(mut latencies: Vec<f64>, elapsed: Duration) -> Measurement {
    latencies.sort_by(f64::total_cmp);
    let count = latencies.len();
    let at = |share: f64| {
        latencies.get(((count as f64 * share) as usize).min(count - 1)).copied().unwrap_or(0.0)
    };
    Measurement {
        iops: count as f64 / elapsed.as_secs_f64(),
        mean_us: latencies.iter().sum::<f64>() / count as f64,
        p50_us: at(0.5),
        p99_us: at(0.99),
        p999_us: at(0.999),
        max_us: at(1.0),
        requests: count as f64,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn figures_are_of_what_was_measured() {
        let found = figures((1..=1000).rev().map(f64::from).collect(), Duration::from_secs(2));
        assert_eq!((found.iops, found.requests), (500.0, 1000.0));
        assert_eq!((found.mean_us, found.p50_us, found.p99_us), (500.5, 501.0, 991.0));
    }
}
