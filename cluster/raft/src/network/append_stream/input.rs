//! The messages that openraft has for one stream.
//!
//! To ask for one begins a read of the log. Until that read has ended, openraft holds a purge back,
//! and with it all votes and appends. So a read goes on even if the stream has no room any more.

use std::task::Poll;

use futures_util::{Stream, StreamExt};

pub(super) struct Input<S: Stream> {
    messages: S,
    is_reading: bool,
    /// The result of a read that has ended without room.
    read: Option<Option<S::Item>>,
}

impl<S: Stream + Unpin> Input<S> {
    pub(super) fn new(messages: S) -> Self {
        Self { messages, is_reading: false, read: None }
    }

    /// Returns the next message, or `None` at the end. Without room it never returns, and begins no
    /// read. Cancel safe.
    pub(super) fn next_if(&mut self, has_room: bool) -> impl Future<Output = Option<S::Item>> {
        std::future::poll_fn(move |context| {
            if self.read.is_none() && (has_room || self.is_reading) {
                let polled = self.messages.poll_next_unpin(context);
                self.is_reading = polled.is_pending();
                if let Poll::Ready(message) = polled {
                    self.read = Some(message);
                }
            }
            self.read.take_if(|_| has_room).map_or(Poll::Pending, Poll::Ready)
        })
    }

    /// Waits for `work`, and lets a read end meanwhile.
    pub(super) async fn during<T>(&mut self, work: impl Future<Output = T>) -> T {
        tokio::select! {
            biased;
            done = work => done,
            _ = self.next_if(false) => unreachable!("it has no room"),
        }
    }
}

#[cfg(test)]
mod tests {
    use futures_util::{FutureExt, stream};
    use tokio::sync::mpsc;

    use super::*;

    #[test]
    fn without_room_a_read_ends_but_none_begins() {
        let (sender, mut receiver) = mpsc::channel(2);
        let mut input = Input::new(stream::poll_fn(|context| receiver.poll_recv(context)));
        assert_eq!(input.next_if(true).now_or_never(), None);
        [1, 2].into_iter().try_for_each(|message| sender.try_send(message)).expect("has room");

        assert_eq!(input.during(std::future::pending::<()>()).now_or_never(), None);
        assert_eq!(sender.capacity(), 1, "the read has ended");
        assert_eq!(input.next_if(true).now_or_never(), Some(Some(1)));

        assert_eq!(input.next_if(false).now_or_never(), None);
        assert_eq!(sender.capacity(), 1, "no read has begun");
        assert_eq!(input.next_if(true).now_or_never(), Some(Some(2)));
    }
}
