//! `[[limit]]`: the limits of a local file or an RBD image, which have no entry in the metadata
//! server.

use serde::{Deserialize, Serialize};
use spline_process::config::{duration, rate};
use spline_types::{ByteSize, LimitChange, VolumeLimits, VolumeName};
use std::time::Duration;

/// The limits of one volume.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Limit {
    /// The volume, `file:/abs/path` or `rbd:pool/image`.
    pub volume: String,
    /// Requests per second; 0: no limit.
    pub iops: u32,
    /// Data per second; 0: no limit.
    #[serde(with = "rate")]
    pub bandwidth: ByteSize,
    /// Time on which a volume that was idle may catch up.
    #[serde(with = "duration")]
    pub burst: Duration,
}

impl Default for Limit {
    fn default() -> Self {
        Self {
            volume: String::new(),
            iops: 0,
            bandwidth: ByteSize(0),
            burst: VolumeLimits::NONE.burst,
        }
    }
}

impl Limit {
    /// The same in the form that volumes of the cluster have too.
    ///
    /// # Errors
    /// If a limit is out of range, or there is none.
    pub fn limits(&self) -> Result<VolumeLimits, String> {
        let changes = vec![
            LimitChange::Iops((self.iops != 0).then_some(self.iops)),
            LimitChange::Bandwidth((self.bandwidth.0 != 0).then_some(self.bandwidth)),
            LimitChange::Burst(Some(self.burst)),
        ];
        VolumeLimits::NONE.with(&changes.try_into()?)
    }

    /// Checks that this limits a file or an image.
    ///
    /// # Errors
    /// A message that names the volume, and says what to write.
    pub(super) fn check(&self) -> Result<(), String> {
        let refused =
            |why: &str| Err(format!("[[limit]] is refused: volume={:?}: {why}", self.volume));
        match self.volume.parse::<VolumeName>() {
            Err(why) => refused(&why),
            Ok(name) if !["file:/", "rbd:"].iter().any(|kind| name.as_str().starts_with(kind)) => {
                refused(
                    "this section is for local files and RBD images, write file:/abs/path or \
                     rbd:pool/image; volumes of the cluster are limited with spline volume set",
                )
            }
            Ok(_) => self.limits().map(drop).or_else(|why| refused(&why)),
        }
    }
}
