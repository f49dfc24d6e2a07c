//! One call at a time for each volume. A caller that has given up repeats its call while the first
//! may still run.

use spline_types::lock::Mutex;
use std::collections::BTreeSet;
use std::sync::Arc;
use tonic::Status;

/// The names on which a call works.
#[derive(Clone, Debug, Default)]
pub(crate) struct Busy(Arc<Mutex<BTreeSet<String>>>);

/// Keeps other calls away from a name, until it is dropped.
#[derive(Debug)]
pub(crate) struct BusyGuard(Busy, String);

impl Busy {
    pub(crate) fn enter(&self, name: &str) -> Result<BusyGuard, Status> {
        if !self.0.lock().insert(name.to_owned()) {
            return Err(Status::aborted(format!(
                "an earlier call is still under way, try again: name={name}"
            )));
        }
        Ok(BusyGuard(self.clone(), name.to_owned()))
    }
}

impl Drop for BusyGuard {
    fn drop(&mut self) {
        self.0.0.lock().remove(&self.1);
    }
}
