//! The settings of a client, and their defaults.

use std::path::PathBuf;
use std::time::Duration;

/// Settings of a client.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ClientConfig {
    /// Addresses of the metadata servers, `host:port`. They are asked in turn until one answers.
    pub mds: Vec<String>,
    /// How long one attempt of a span may take before another replica is tried: twice the time of
    /// an election.
    pub attempt_timeout: Duration,
    /// First pause after all replicas were tried. Each further pause is twice as long, with jitter.
    pub backoff_min: Duration,
    /// Longest pause. A cluster that works again is noticed within this time.
    pub backoff_max: Duration,
    /// How long one metadata server may take to answer before the next is asked.
    pub mds_timeout: Duration,
    /// File with the id of the cluster in which sessions are open, so that the next process refuses
    /// answers of another cluster. A second file beside it, `….place`, tells this host's gateway
    /// from those of other hosts with the same id.
    pub cluster_file: Option<PathBuf>,
    /// Where the wrapping keys of encrypted volumes are.
    pub key_dir: PathBuf,
    /// Memory for blocks of the parents of clones, bytes. With 0, none are kept.
    pub cache_bytes: u64,
}

impl Default for ClientConfig {
    fn default() -> Self {
        Self {
            mds: vec!["127.0.0.1:6700".into()],
            attempt_timeout: Duration::from_secs(2),
            backoff_min: Duration::from_millis(10),
            backoff_max: Duration::from_secs(1),
            mds_timeout: Duration::from_secs(3),
            cluster_file: None,
            key_dir: spline_keys::DEFAULT_DIR.into(),
            cache_bytes: 0,
        }
    }
}
