//! The limits of a volume, for people and as JSON.
//!
//! Called by the clients of the metadata server and of gateways, which send limits as text.

use serde::Serialize;
use spline_types::{ByteSize, VolumeLimits, duration};
use std::fmt;
use utoipa::ToSchema;

/// The limits of a volume. Without any, all fields are `None`.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, ToSchema)]
pub struct Limits {
    /// Requests per second.
    pub iops: Option<u32>,
    /// Bytes per second.
    pub bandwidth_bytes: Option<u64>,
    /// Time on which the volume may catch up after it was idle, milliseconds.
    pub burst_ms: Option<u64>,
}

impl Limits {
    /// Reads the text of a server. Limits that only a newer build knows are not shown.
    pub fn read(text: &str) -> Self {
        text.parse::<VolumeLimits>().unwrap_or_default().into()
    }
}

impl From<VolumeLimits> for Limits {
    fn from(limits: VolumeLimits) -> Self {
        Self {
            iops: limits.iops,
            bandwidth_bytes: limits.bandwidth.map(|bandwidth| bandwidth.0),
            burst_ms: limits.is_limited().then_some(limits.burst.as_millis() as u64),
        }
    }
}

impl From<Limits> for VolumeLimits {
    fn from(limits: Limits) -> Self {
        Self {
            iops: limits.iops,
            bandwidth: limits.bandwidth_bytes.map(ByteSize),
            burst: limits.burst_ms.map_or(Self::NONE.burst, std::time::Duration::from_millis),
        }
    }
}

impl fmt::Display for Limits {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let usual = VolumeLimits::NONE.burst.as_millis() as u64;
        let burst =
            self.burst_ms.filter(|burst| *burst != usual).map(std::time::Duration::from_millis);
        let parts = [
            self.iops.map(|iops| format!("{iops} iops")),
            self.bandwidth_bytes.map(|bytes| format!("{}/s", ByteSize(bytes))),
            burst.map(|burst| format!("burst {}", duration::format(burst))),
        ];
        match parts.into_iter().flatten().collect::<Vec<_>>() {
            parts if parts.is_empty() => f.write_str("none"),
            parts => f.write_str(&parts.join(", ")),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn people_and_programs_see_limits() {
        let limits = Limits::read("iops=500 bandwidth=104857600 burst=10s");
        assert_eq!(limits.to_string(), "500 iops, 100 MiB/s, burst 10s");
        let text = serde_json::to_string(&limits).expect("writes");
        assert_eq!(text, r#"{"iops":500,"bandwidth_bytes":104857600,"burst_ms":10000}"#);
        assert_eq!(Limits::read("iops=500").to_string(), "500 iops");
        assert_eq!(
            (Limits::read(""), Limits::default().to_string().as_str()),
            (Limits::default(), "none")
        );
    }
}
