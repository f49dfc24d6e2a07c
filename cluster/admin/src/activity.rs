//! Asks the metadata server what volumes and disks do, and returns plain data.

use crate::MdsClient;
use crate::error::Result;
use crate::message_macro::plain_message;
use serde::Serialize;
use spline_rpc::mds as pb;
use utoipa::ToSchema;

/// By what volumes are ranked.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum VolumeOrder {
    /// Requests per second.
    Iops,
    /// Data per second, read and written.
    Bandwidth,
    /// Mean time of a request.
    Latency,
}

plain_message! {
    /// What the cluster does, as `spline top` shows it.
    #[derive(Clone, PartialEq, Debug, Default, Serialize, ToSchema)]
    pub struct Activity from message: pb::TopReply;

    /// All processes have had the time to report since somebody began to watch.
    #[serde(skip)]
    pub settled: bool,
    /// Volumes that were reported, listed or not.
    pub open_volumes: u32,
    /// Their requests per second.
    pub iops: f64 = tenths(message.iops),
    /// The data that they read.
    pub read_bytes_per_second: u64,
    /// The data that they write.
    pub write_bytes_per_second: u64,
    /// The mean time of their requests; `None` if none has ended.
    pub latency_us: Option<u64>,
    /// The first of them.
    pub volumes: Vec<Volume> = message.volumes.into_iter().map(volume).collect(),
    /// All chunkservers.
    pub disks: Vec<Disk> = message.disks.into_iter().map(disk).collect(),
    /// Gateways that have volumes open, but do not report.
    pub silent_gateways: Vec<String>,
}

/// What a volume has done in about the last second.
#[derive(Clone, PartialEq, Debug, Default, Serialize, ToSchema)]
#[schema(as = VolumeLoad)]
pub struct Volume {
    /// Its name.
    pub name: String,
    /// The gateway that serves it.
    pub gateway: String,
    /// Requests of all kinds per second.
    pub iops: f64,
    /// Reads per second.
    pub read_iops: f64,
    /// Writes per second.
    pub write_iops: f64,
    /// Data that it reads.
    pub read_bytes_per_second: u64,
    /// Data that it writes.
    pub write_bytes_per_second: u64,
    /// Mean time of a request; `None` if none has ended.
    pub latency_us: Option<u64>,
    /// Estimate of the 99th percentile.
    pub p99_us: Option<u64>,
    /// Requests in flight.
    pub inflight: u64,
    /// For at least so long requests were in flight, and none has ended.
    pub waiting_ms: u64,
    /// Requests that the guest got as errors.
    pub faults: u64,
    /// Requests that had to wait because of the volume's limits.
    pub held: u64,
}

/// What a chunkserver's disk has done in about the last second. Rates and times are `None` if it
/// does not report.
#[derive(Clone, PartialEq, Debug, Default, Serialize, ToSchema)]
#[schema(as = DiskLoad)]
pub struct Disk {
    /// The chunkserver's id.
    pub id: u32,
    /// Its address.
    pub address: String,
    /// Its failure domain.
    pub zone: String,
    /// It sends heartbeats.
    pub up: bool,
    /// Bytes it uses.
    pub used_bytes: u64,
    /// Bytes it may use; 0 if that is not known.
    pub capacity_bytes: u64,
    /// Durable writes of its log per second.
    pub syncs_per_second: Option<f64>,
    /// Their mean time; `None` if there was none.
    pub sync_us: Option<u64>,
    /// The time of the slowest, finished or not.
    pub slowest_sync_us: Option<u64>,
    /// Data written to the log, and large writes that bypass it.
    pub write_bytes_per_second: Option<u64>,
    /// The share of the time in which a read or a write was under way.
    pub disk_busy_percent: Option<u32>,
    /// The share of the time in which the chunkserver's IO thread had work.
    pub thread_busy_percent: Option<u32>,
}

impl Disk {
    /// The share of its space that is used, if that is known.
    pub fn fullness(&self) -> Option<f64> {
        (self.capacity_bytes > 0).then(|| self.used_bytes as f64 / self.capacity_bytes as f64)
    }
}

impl MdsClient {
    /// The first `limit` volumes in this order, and all disks.
    pub async fn activity(&self, order: VolumeOrder, limit: u16) -> Result<Activity> {
        self.activity_of(String::new(), order, limit).await
    }

    /// The same for one volume, without disks; for all if `only` is empty.
    pub async fn activity_of(
        &self,
        only: String,
        order: VolumeOrder,
        limit: u16,
    ) -> Result<Activity> {
        let order = match order {
            VolumeOrder::Iops => pb::top_request::Order::Iops,
            VolumeOrder::Bandwidth => pb::top_request::Order::Bandwidth,
            VolumeOrder::Latency => pb::top_request::Order::Latency,
        };
        let request = pb::TopRequest { order: order.into(), limit: limit.into(), volume: only };
        self.query(pb::activity::Top, request).await.map(Activity::from)
    }
}

fn tenths(rate: f64) -> f64 {
    (rate * 10.0).round() / 10.0
}

fn volume(pb: pb::TopVolume) -> Volume {
    let it = pb.activity.unwrap_or_default();
    Volume {
        name: it.name,
        gateway: pb.gateway,
        iops: tenths(it.iops),
        read_iops: tenths(it.read_iops),
        write_iops: tenths(it.write_iops),
        read_bytes_per_second: it.read_bytes_per_second,
        write_bytes_per_second: it.write_bytes_per_second,
        latency_us: it.latency_us,
        p99_us: it.p99_us,
        inflight: it.inflight,
        waiting_ms: it.waiting_ms,
        faults: it.faults,
        held: it.held,
    }
}

fn disk(pb: pb::TopDisk) -> Disk {
    Disk {
        id: pb.chunkserver_id,
        address: pb.address,
        zone: pb.zone,
        up: pb.up,
        used_bytes: pb.used_bytes,
        capacity_bytes: pb.capacity_bytes,
        syncs_per_second: pb.activity.map(|it| tenths(it.syncs_per_second)),
        sync_us: pb.activity.and_then(|it| it.sync_us),
        slowest_sync_us: pb.activity.and_then(|it| it.slowest_sync_us),
        write_bytes_per_second: pb.activity.map(|it| it.write_bytes_per_second),
        disk_busy_percent: pb.activity.and_then(|it| it.disk_busy_percent),
        thread_busy_percent: pb.activity.and_then(|it| it.thread_busy_percent),
    }
}
