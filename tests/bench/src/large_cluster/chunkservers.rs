//! Simulated chunkservers: each has its own connection, and sends the heartbeats that a real one
//! would. They carry out no orders.

use crate::opener::{CALL, CALL_LIMIT};
use prost::Message;
use spline_metadata::MetaState;
use spline_rpc::mds as pb;
use spline_rpc::metadata_leader::Leader;
use spline_types::Level;
use spline_types::limits::CHUNK_BYTES;
use spline_types::lock::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, MutexGuard};
use std::time::Duration;
use tokio::runtime::{Builder, Runtime};

/// Time between heartbeats until an answer names another.
const INTERVAL_MS: u64 = 1000;
/// In one of so many copysets, a volume grows between two heartbeats.
const GROWING: u32 = 10;

/// What all chunkservers have seen.
#[derive(Default)]
pub(super) struct HeartbeatMetrics {
    /// Bytes of heartbeats.
    pub(super) sent: usize,
    /// Bytes of answers.
    pub(super) received: usize,
    pub(super) answers: usize,
    /// Answers with addresses or assignments.
    pub(super) lists: usize,
    /// Copysets whose whole usage was delivered.
    pub(super) whole: BTreeSet<u32>,
    /// Why the last failed heartbeat failed.
    pub(super) failure: Option<String>,
}

/// They report until this is dropped.
pub(super) struct Chunkservers {
    metrics: Arc<Mutex<HeartbeatMetrics>>,
    is_first_silent: Arc<AtomicBool>,
    _runtime: Runtime,
}

struct Simulated {
    report: pb::HeartbeatRequest,
    /// Of the copysets that it leads.
    usage: BTreeMap<u32, Vec<pb::VolumeUsage>>,
}

impl Chunkservers {
    /// Starts those of `state`, with every allocated chunk half written. The first member of a
    /// copyset leads it.
    pub(super) fn start(state: &MetaState, mds: &str) -> anyhow::Result<Self> {
        let runtime = Builder::new_multi_thread().worker_threads(1).enable_all().build()?;
        let metrics = Arc::default();
        let is_first_silent = Arc::default();
        for (at, server) in simulated(state).into_iter().enumerate() {
            let leader = Leader::new(vec![mds.to_owned()], CALL_LIMIT);
            let is_silent = if at == 0 { Arc::clone(&is_first_silent) } else { Arc::default() };
            runtime.spawn(server.run(leader, Arc::clone(&metrics), is_silent));
        }
        Ok(Self { metrics, is_first_silent, _runtime: runtime })
    }

    pub(super) fn silence_first(&self, is_silent: bool) {
        self.is_first_silent.store(is_silent, Ordering::Relaxed);
    }

    pub(super) fn metrics(&self) -> MutexGuard<'_, HeartbeatMetrics> {
        self.metrics.lock()
    }

    /// Returns the counts, and begins new ones.
    pub(super) fn take(&self) -> HeartbeatMetrics {
        std::mem::take(&mut self.metrics())
    }
}

fn simulated(state: &MetaState) -> Vec<Simulated> {
    let mut usage = vec![Vec::new(); state.copyset_count()];
    for volume in state.volumes() {
        for (copyset, chunks) in state.segments(volume.id).flat_map(|(_, segment)| segment.counts())
        {
            let bytes = u64::from(chunks * CHUNK_BYTES / 2);
            usage[copyset.get() as usize - 1].push(pb::VolumeUsage {
                coded_bytes: 0,
                volume_id: volume.id.get(),
                bytes,
            });
        }
    }

    let reports = state.chunkservers().map(|row| pb::HeartbeatRequest {
        chunkserver_id: row.id.get(),
        address: row.address.clone().unwrap_or_default(),
        store_uuid: row.store_uuid.clone(),
        capacity_bytes: 40 << 40,
        version: env!("CARGO_PKG_VERSION").to_owned(),
        newest_level: Level::newest().get(),
        ..Default::default()
    });
    let mut servers: Vec<_> =
        reports.map(|report| Simulated { report, usage: BTreeMap::new() }).collect();

    for ((id, row), mut usage) in state.copysets().zip(usage) {
        let stored: u64 = usage.iter().map(|pair| pair.bytes).sum();
        for (place, replica) in row.replicas.iter().enumerate() {
            let server = &mut servers[replica.chunkserver().get() as usize - 1];
            let mut report = pb::CopysetReport {
                id: id.get(),
                replica: replica.get(),
                term: 1,
                applied_index: 1 << 30,
                log_end_index: 1 << 30,
                ..Default::default()
            };
            if place == 0 {
                report.members = row.replicas.iter().map(|member| member.get()).collect();
                (report.leader, report.stored_bytes) = (true, Some(stored));
                (report.usage_from, report.usage_to) = (1, 1);
                server.usage.insert(id.get(), std::mem::take(&mut usage));
            }
            server.report.used_bytes += stored;
            server.report.copysets.push(report);
        }
    }
    servers
}

impl Simulated {
    async fn run(
        mut self,
        leader: Leader,
        metrics: Arc<Mutex<HeartbeatMetrics>>,
        is_silent: Arc<AtomicBool>,
    ) {
        let mut pause_ms = rand::random_range(0..INTERVAL_MS);
        loop {
            tokio::time::sleep(Duration::from_millis(pause_ms)).await;
            if is_silent.load(Ordering::Relaxed) {
                pause_ms = INTERVAL_MS;
                continue;
            }

            let asked = leader.ask(CALL, pb::cluster::Heartbeat, self.report.clone());
            let answered = asked.await;
            let mut metrics = metrics.lock();
            match answered {
                Ok(answered) => {
                    pause_ms = answered.message.interval_ms;
                    metrics.add(&self.report, &answered.message);
                    self.prepare(&answered.message);
                }
                Err(failure) => {
                    (pause_ms, metrics.failure) = (INTERVAL_MS, Some(failure.to_string()))
                }
            }
        }
    }

    /// Makes the report that follows an answer.
    fn prepare(&mut self, answer: &pb::HeartbeatReply) {
        let report = &mut self.report;
        (report.history, report.revision) = (answer.history, answer.revision);
        (report.book_digest, report.assignments_digest) =
            (answer.book_digest, answer.assignments_digest);
        for copyset in &mut report.copysets {
            let Some(usage) = self.usage.get_mut(&copyset.id) else { continue };
            (copyset.usage_from, copyset.usage) = (copyset.usage_to, Vec::new());
            if answer.usage_wanted.contains(&copyset.id) {
                (copyset.usage_from, copyset.usage) = (0, usage.clone());
            } else if let Some(pair) = usage.first_mut().filter(|_| rand::random_ratio(1, GROWING))
            {
                pair.bytes += 1 << 20;
                copyset.stored_bytes = copyset.stored_bytes.map(|bytes| bytes + (1 << 20));
                copyset.usage.push(*pair);
                copyset.usage_to += 1;
            }
        }
    }
}

impl HeartbeatMetrics {
    fn add(&mut self, report: &pb::HeartbeatRequest, answer: &pb::HeartbeatReply) {
        self.sent += report.encoded_len();
        self.received += answer.encoded_len();
        self.answers += 1;
        self.lists +=
            usize::from(!answer.chunkservers.is_empty() || !answer.assignments.is_empty());
        let whole =
            report.copysets.iter().filter(|copyset| copyset.leader && copyset.usage_from == 0);
        self.whole.extend(whole.map(|copyset| copyset.id));
    }
}
