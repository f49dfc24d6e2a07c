//! Lets tasks gather their work within one iteration of the event loop.

use std::future::poll_fn;
use std::task::Poll;

/// So much data is passed on before a task turns to more. It is then still in the processor's
/// cache, and the next process can begin with it.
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
