//! Remembers the cluster that this client's sessions belong to: the first one that opened a
//! session, until nothing depends on it any more. If another cluster answers at the metadata
//! server's address, its answers are ignored.
//!
//! Called by the metadata client. The id is kept in a file, so that it survives a kill of the
//! process: guests wait for their volumes, and another cluster would say that these do not exist. A
//! cluster that has not opened a session is not remembered. Otherwise a metadata server that has
//! lost its data could be remembered, and the right one would be refused afterwards.

use crate::mds_types::MetaError;
use spline_rpc::cluster_id::{ClusterId, OtherCluster};
use spline_types::lock::Mutex;
use std::fmt::Display;
use std::io;
use std::path::{Path, PathBuf};

/// The remembered cluster.
pub(super) struct ClusterPin {
    /// The file is also written and removed under this lock, so that both always agree.
    id: Mutex<Option<ClusterId>>,
    /// The file with the id; `None` if it is not stored.
    file: Option<PathBuf>,
}

impl ClusterPin {
    /// Reads the id that an earlier process has written to `file`.
    pub(super) fn remembered(file: Option<&Path>) -> Self {
        let id = file.and_then(|path| match read(path) {
            Ok(id) => id,
            Err(error) => {
                tracing::warn!(
                    %error, path = %path.display(), "can not read which cluster was served before"
                );
                None
            }
        });
        Self { id: Mutex::new(id), file: file.map(Path::to_owned) }
    }

    pub(super) fn id(&self) -> Option<ClusterId> {
        self.id.lock().clone()
    }

    /// Remembers the cluster of a metadata server that has opened a session. Refused if another
    /// cluster was faster.
    pub(super) fn settle(&self, named: Option<&ClusterId>) -> Result<(), OtherCluster> {
        let Some(named) = named else { return Ok(()) };
        let mut id = self.id.lock();
        if let Some(id) = id.as_ref() {
            return id.check(Some(named));
        }
        if let Some(path) = &self.file
            && let Err(error) = write(path, named)
        {
            tracing::warn!(%error, path = %path.display(), "can not write which cluster is served");
        }
        *id = Some(named.clone());
        Ok(())
    }

    /// Forgets the cluster: the next session may belong to another one.
    pub(super) fn forget(&self) {
        let mut id = self.id.lock();
        if id.take().is_some()
            && let Some(path) = &self.file
            && let Err(error) = std::fs::remove_file(path)
            && error.kind() != io::ErrorKind::NotFound
        {
            tracing::warn!(
                %error,
                path = %path.display(),
                "can not forget which cluster was served, remove the file"
            );
        }
    }

    /// The error if only another cluster has answered a call.
    pub(super) fn refusal(&self, address: &str, other: OtherCluster) -> MetaError {
        let remedy = self.file.as_ref().map(|file| {
            format!(
                "; if this host should use the answering cluster from now on, end its exports, \
                 remove {} and restart the gateway",
                file.display()
            )
        });
        MetaError::OtherCluster {
            address: address.to_owned(),
            other,
            remedy: remedy.unwrap_or_default(),
        }
    }
}

fn read(path: &Path) -> io::Result<Option<ClusterId>> {
    match spline_atomic_file::links::read_to_string(path) {
        Ok(text) => text.trim().parse().map(Some).map_err(io::Error::other),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(error),
    }
}

/// Writes a file so that a reader finds all of the text or none.
pub(super) fn write(path: &Path, id: &impl Display) -> io::Result<()> {
    spline_atomic_file::replace(path, format!("{id}\n").as_bytes(), Default::default())
}
