//! Lets tasks gather their work within one iteration of the event loop.

use std::future::poll_fn;
use std::task::Poll;

/// A task lets this much data be sent before it produces more. The data is then still in the
/// processor's cache, and the receiver can begin to work on it.
pub const BATCH_BYTES: usize = 256 << 10;

/// Lets the tasks run that are ready now. tokio's `yield_now` also polls all sockets, which is a
/// system call.
pub async fn yield_to_ready() {
    let mut has_yielded = false;
    let requeue = poll_fn(|cx| {
        if std::mem::replace(&mut has_yielded, true) {
            return Poll::Ready(());
        }
        cx.waker().wake_by_ref();
        Poll::Pending
    });
    requeue.await;
}
