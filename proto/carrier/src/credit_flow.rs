//! Makes a byte stream of a channel. Pure: it neither waits nor reads a clock.
//!
//! Each buffer that is sent takes a credit, which comes back when the peer has read all of it.
//! Invariants: `stream_is_whole`, `bounded`. No length or credit of the peer is believed unchecked.

use crate::channel::{BUFFER_BYTES, BUFFERS, Channel, Message, RETURNED_MIN};
use std::collections::VecDeque;
use std::io::{self, IoSlice};
use tokio::io::ReadBuf;

/// The messages of one end, since it was made.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct MessageCounts {
    /// Those that it has sent,
    pub sent: u64,
    /// and those that have arrived.
    pub received: u64,
}

pub(crate) struct CreditFlow {
    pub(crate) channel: Box<dyn Channel>,
    /// Buffers that may be sent.
    credits: u32,
    /// Buffers that were released, of which the peer has not been told.
    owed: u32,
    /// The length of each buffer that is not released, the oldest first.
    unread: VecDeque<usize>,
    /// What was read of the oldest.
    position: usize,
    counts: MessageCounts,
}

impl CreditFlow {
    pub(crate) fn new(channel: Box<dyn Channel>) -> Self {
        let (unread, counts) =
            (VecDeque::with_capacity(BUFFERS as usize), MessageCounts::default());
        Self { channel, credits: BUFFERS, owed: 0, unread, position: 0, counts }
    }

    pub(crate) fn can_read(&self) -> bool {
        !self.unread.is_empty()
    }

    pub(crate) fn can_write(&self) -> bool {
        self.credits > 0
    }

    pub(crate) fn counts(&self) -> MessageCounts {
        self.counts
    }

    /// Takes all messages that have arrived.
    pub(crate) fn collect(&mut self) -> io::Result<()> {
        while let Some(message @ Message { bytes, credits }) = self.channel.receive()? {
            let has_credit = self.unread.len() as u32 + self.owed < BUFFERS;
            let is_allowed = match bytes as usize {
                0 => credits >= RETURNED_MIN,
                bytes => bytes <= BUFFER_BYTES && has_credit,
            };
            if !is_allowed || credits > BUFFERS - self.credits {
                let text = format!("the peer has sent more than it may: {message:?}");
                return Err(io::Error::new(io::ErrorKind::InvalidData, text));
            }

            self.counts.received += 1;
            self.credits += credits;
            self.unread.extend((bytes > 0).then_some(bytes as usize));
        }
        Ok(())
    }

    /// Copies as much as was collected and fits.
    pub(crate) fn read(&mut self, to: &mut ReadBuf<'_>) -> io::Result<()> {
        while let Some(&length) = self.unread.front().filter(|_| to.remaining() > 0) {
            let end = length.min(self.position + to.remaining());
            self.channel.copy(self.position..end, to);
            self.position = end;
            if end == length {
                self.channel.release()?;
                self.unread.pop_front();
                (self.position, self.owed) = (0, self.owed + 1);
            }
            // At once, so that the peer refills the buffers while the others are copied.
            if self.owed >= RETURNED_MIN {
                self.send(0)?;
            }
        }
        Ok(())
    }

    /// Sends as much as the credits allow. Returns its bytes.
    pub(crate) fn write(&mut self, parts: &[IoSlice<'_>]) -> io::Result<usize> {
        let (mut written, mut filled) = (0, 0);
        for mut part in parts.iter().map(|part| &part[..]) {
            while !part.is_empty() && self.can_write() {
                let (piece, rest) = part.split_at(part.len().min(BUFFER_BYTES - filled));
                self.channel.fill(filled, piece);
                (part, filled, written) = (rest, filled + piece.len(), written + piece.len());
                if filled == BUFFER_BYTES {
                    self.send(std::mem::take(&mut filled))?;
                }
            }
        }
        if filled > 0 {
            self.send(filled)?;
        }
        Ok(written)
    }

    fn send(&mut self, bytes: usize) -> io::Result<()> {
        self.credits -= u32::from(bytes > 0);
        self.counts.sent += 1;
        self.channel.send(Message { bytes: bytes as u32, credits: std::mem::take(&mut self.owed) })
    }
}

#[cfg(test)]
mod tests;
