//! A `[[shared_files]]` section of the config: files or block devices that other hosts see too.

use serde::{Deserialize, Serialize};
use spline_process::config::path;
use std::path::PathBuf;

/// A directory whose files or block devices are the same on several hosts.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct SharedFiles {
    /// The directory. A name below it must mean the same storage on every host.
    pub path: PathBuf,
    /// A directory that these hosts share, in which their gateways record who has which file.
    pub records: PathBuf,
}

impl SharedFiles {
    /// Checks the section by itself, and against those before it.
    pub(super) fn check(&self, before: &[Self]) -> Result<(), String> {
        path::check_absolute("shared_files.path", &self.path)?;
        path::check_absolute("shared_files.records", &self.records)?;
        let (path, records) = (self.path.display(), self.records.display());
        if self.path.starts_with(&self.records) {
            return Err(format!(
                "records need a directory of their own: path={path} records={records}"
            ));
        }
        if before
            .iter()
            .any(|other| other.path.starts_with(&self.path) || self.path.starts_with(&other.path))
        {
            return Err(format!(
                "two [[shared_files]] sections overlap, leave one out: path={path}"
            ));
        }
        if before.iter().any(|other| other.records == self.records) {
            return Err(format!(
                "two [[shared_files]] sections with one directory of records, give each its own: \
                 records={records}"
            ));
        }
        Ok(())
    }
}
