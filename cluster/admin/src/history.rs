//! The call for the load and the space of the last week.

use crate::MdsClient;
use crate::error::Result;
use crate::message_macro::{plain_list, plain_message};
use serde::Serialize;
use spline_rpc::mds as pb;
use utoipa::ToSchema;

plain_message! {
    /// The load and the space of the cluster over time.
    #[derive(Clone, Debug, Serialize, ToSchema)]
    pub struct History from message: pb::HistoryReply;

    /// The oldest first. A time without a metadata leader has none.
    pub samples: Vec<HistorySample> = plain_list(message.samples),
    /// The time of the server that has answered, milliseconds since 1970.
    pub now_unix_ms: u64,
}

plain_message! {
    /// The means of the whole cluster.
    #[derive(Clone, Debug, Serialize, ToSchema)]
    pub struct HistorySample from message: pb::HistorySample;

    /// When, milliseconds since 1970.
    pub unix_ms: u64,
    /// Requests per second.
    pub iops: u64,
    /// Data that was read.
    pub read_bytes_per_second: u64,
    /// Data that was written.
    pub write_bytes_per_second: u64,
    /// Mean time of a request; `null` if none has ended.
    pub latency_us: Option<u64> = Some(message.latency_us).filter(|it| *it > 0),
    /// What the pools hold.
    pub used_bytes: u64,
    /// What they can hold; `null` if that was not known.
    pub usable_bytes: Option<u64> = Some(message.usable_bytes).filter(|it| *it > 0),
}

impl MdsClient {
    /// The last `minutes`, with one sample for `step_minutes`. It needs no metadata leader.
    pub async fn history(&self, minutes: u32, step_minutes: u32) -> Result<History> {
        let request = pb::HistoryRequest { minutes, step_minutes, from_leader: false };
        self.query(pb::activity::History, request).await.map(History::from)
    }
}
