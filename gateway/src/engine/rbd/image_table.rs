//! The table of the images that this process has open or is opening. An image may be reached under
//! several names, and two sessions must not write it. So each open image has an entry by its
//! identity, which is removed when it is dropped.

use super::no_answer;
use crate::engine::OpenError;
use prometheus_client::metrics::gauge::Gauge;
use spline_link::Identity;
use spline_types::VolumeName;
use spline_types::lock::Mutex;
use std::collections::{HashMap, HashSet};
use std::sync::Arc;

/// The images that this process has open, so that none is opened under two names.
#[derive(Default)]
pub(super) struct ImageTable {
    open: Mutex<HashMap<Identity, VolumeName>>,
    /// Volumes that are being opened. If Ceph does not answer, that goes on after nebd was told so.
    opening: Mutex<HashSet<VolumeName>>,
    pub(super) count: Gauge,
}

/// An entry among the volumes that are being opened.
pub(super) struct OpeningEntry(Arc<ImageTable>, VolumeName);

impl Drop for OpeningEntry {
    fn drop(&mut self) {
        self.0.opening.lock().remove(&self.1);
    }
}

/// An entry among the open images.
pub(super) struct ImageEntry {
    images: Arc<ImageTable>,
    pub(super) identity: Identity,
    /// False for an image that waits: it is opened a second time for the takeover.
    is_listed: bool,
}

impl Drop for ImageEntry {
    fn drop(&mut self) {
        if self.is_listed {
            self.images.open.lock().remove(&self.identity);
        }
        self.images.count.dec();
    }
}

impl ImageTable {
    pub(super) fn begin(self: &Arc<Self>, name: &VolumeName) -> Result<OpeningEntry, OpenError> {
        let mut opening = self.opening.lock();
        if opening.insert(name.clone()) {
            Ok(OpeningEntry(Arc::clone(self), name.clone()))
        } else {
            Err(no_answer(name))
        }
    }

    pub(super) fn enter(
        self: &Arc<Self>,
        identity: Identity,
        name: &VolumeName,
    ) -> Result<ImageEntry, OpenError> {
        let mut open = self.open.lock();
        match open.get(&identity) {
            Some(other) if other == name => {
                return Err(OpenError::Unavailable(format!(
                    "image is still being closed, try again: volume={name}"
                )));
            }
            Some(other) => {
                return Err(OpenError::Held(format!(
                    "image is exported here by another name: volume={name} other={other}; use \
                     that name"
                )));
            }
            None => {}
        }
        open.insert(identity, name.clone());
        Ok(self.entry(identity, true))
    }

    pub(super) fn entry(self: &Arc<Self>, identity: Identity, is_listed: bool) -> ImageEntry {
        self.count.inc();
        ImageEntry { images: Arc::clone(self), identity, is_listed }
    }
}
