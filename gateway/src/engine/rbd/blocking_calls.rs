//! Calls of librbd that may hang, on threads of their own. The runtime would wait for its own
//! threads when the process ends.

use crate::engine::OpenError;
use std::mem::ManuallyDrop;
use std::ops::Deref;
use tokio::sync::oneshot;

/// Runs a call on a new thread. If the caller stops waiting, `unwanted` gets the result there.
///
/// # Errors
/// `Unavailable` if there can be no more threads.
pub(super) async fn apart<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
    unwanted: impl FnOnce(T) + Send + 'static,
) -> Result<T, OpenError> {
    let (tell, hear) = oneshot::channel();
    let run = move || {
        if let Err(result) = tell.send(work()) {
            unwanted(result);
        }
    };
    let started = std::thread::Builder::new().name("rbd".into()).spawn(run);
    started.map_err(|error| {
        OpenError::Unavailable(format!("can not start a thread: error={error}"))
    })?;
    hear.await.map_err(|_| OpenError::Internal("a call of librbd panicked".to_owned()))
}

/// A value whose drop may block, and therefore happens on a thread of its own.
pub(super) struct DroppedApart<T: Send + 'static>(Option<T>);

impl<T: Send + 'static> DroppedApart<T> {
    pub(super) const fn new(value: T) -> Self {
        Self(Some(value))
    }
}

impl<T: Send + 'static> Deref for DroppedApart<T> {
    type Target = T;

    fn deref(&self) -> &T {
        self.0.as_ref().expect("there until it is dropped")
    }
}

impl<T: Send + 'static> Drop for DroppedApart<T> {
    fn drop(&mut self) {
        let value = ManuallyDrop::new(self.0.take());
        // If there can be no thread, the value stays: this may be a thread of librbd, which must
        // not wait for itself.
        let _ = std::thread::Builder::new()
            .name("rbd".into())
            .spawn(move || drop(ManuallyDrop::into_inner(value)));
    }
}
