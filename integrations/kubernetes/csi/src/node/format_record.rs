//! The record that this node has begun to format a volume, and not finished.
//!
//! A volume that is half formatted is no longer unwritten, so only this record allows another
//! attempt. It is valid only as long as the device stays mapped: had another node written the
//! volume meanwhile, the device would be fenced. So it lies in a directory that a reboot empties,
//! and is removed before the volume is mapped anew, and before it is mounted.
//!
//! Versions: 1: the name of the file system, in `formatting/VOLUME`.

use crate::capability::FileSystem;
use crate::names;
use crate::status::internal;
use spline_types::VolumeName;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use tonic::Status;

#[derive(Debug)]
pub(super) struct FormatRecord(PathBuf);

impl FormatRecord {
    pub(super) fn new(runtime_dir: &Path, volume: &VolumeName) -> Self {
        Self(runtime_dir.join("formatting").join(names::file(volume)))
    }

    /// A record that was cut short is none: nothing was written to the volume then.
    pub(super) fn unfinished(&self) -> Option<FileSystem> {
        std::fs::read_to_string(&self.0).ok()?.parse().ok()
    }

    pub(super) fn begin(&self, kind: FileSystem) -> Result<(), Status> {
        let made = self.0.parent().map_or(Ok(()), std::fs::create_dir_all);
        made.and_then(|()| std::fs::write(&self.0, kind.as_str())).map_err(|it| self.failed(&it))
    }

    pub(super) fn remove(&self) -> Result<(), Status> {
        match std::fs::remove_file(&self.0) {
            Err(error) if error.kind() != ErrorKind::NotFound => Err(self.failed(&error)),
            _ => Ok(()),
        }
    }

    fn failed(&self, error: &io::Error) -> Status {
        internal(format!("can not keep the record of a format: {error} path={}", self.0.display()))
    }
}
