//! What lies below the credits: a reliable way for messages, each with at most one buffer.

use std::io;
use std::ops::Range;
use std::task::{Context, Poll};
use tokio::io::ReadBuf;

/// Buffers in each direction.
pub const BUFFERS: u32 = 32;
/// Bytes of each.
pub const BUFFER_BYTES: usize = 16 << 10;
/// A message without data is sent only to return at least so many credits.
pub(crate) const RETURNED_MIN: u32 = 8;
/// Most messages in one direction that are under way, or whose buffers are not released. Those
/// without data need no credit, so two full sides can not deadlock. They are few all the same,
/// because there are only so many credits to return.
pub const MESSAGES_MAX: u32 = BUFFERS + BUFFERS / RETURNED_MIN;

/// What is sent with a buffer.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Message {
    /// The length of its data. With 0 it has no buffer.
    pub bytes: u32,
    /// Buffers that its sender has released since its last message.
    pub credits: u32,
}

/// One end. Messages arrive once and in order, or it fails. No method waits.
pub trait Channel: Send {
    /// Copies bytes to this place of the next buffer that is sent.
    fn fill(&mut self, at: usize, bytes: &[u8]);

    /// Sends a message, with that buffer if it has data.
    ///
    /// # Errors
    /// If the channel has failed.
    fn send(&mut self, message: Message) -> io::Result<()>;

    /// Takes the next message that has arrived. The caller checks it.
    ///
    /// # Errors
    /// If the channel has failed.
    fn receive(&mut self) -> io::Result<Option<Message>>;

    /// Copies bytes of the oldest received buffer that is not released.
    fn copy(&mut self, range: Range<usize>, to: &mut ReadBuf<'_>);

    /// Lets the peer use that buffer again, once it has the credit.
    ///
    /// # Errors
    /// If the channel has failed.
    fn release(&mut self) -> io::Result<()>;

    /// Asks for a wake-up by the next message. Ready if one may have arrived already.
    fn poll_arrival(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>>;
}
