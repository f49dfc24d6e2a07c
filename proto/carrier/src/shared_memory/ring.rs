//! The messages of one direction, and the rule that loses no wake-up.
//!
//! The receiver sets a flag and then looks at the count. The sender raises the count and then looks
//! at the flag. With a fence between the two steps, at least one of them sees the other's.

use crate::channel::{MESSAGES_MAX, Message};
use std::io;
use std::sync::atomic::Ordering::{self, Acquire, Relaxed, Release};
use std::sync::atomic::{AtomicU32, fence};

/// A power of two, so that the count may wrap.
const ENTRIES: usize = MESSAGES_MAX.next_power_of_two() as usize;
/// An entry has the length in its low half, and the credits above.
const CREDITS_SHIFT: u32 = 16;

/// A number that both processes use. The tests put loom's in its place.
pub(super) trait Word {
    fn load(&self, order: Ordering) -> u32;
    fn store(&self, value: u32, order: Ordering);
    fn swap(&self, value: u32) -> u32;
    fn fence();
}

impl Word for AtomicU32 {
    fn load(&self, order: Ordering) -> u32 {
        self.load(order)
    }

    fn store(&self, value: u32, order: Ordering) {
        self.store(value, order);
    }

    fn swap(&self, value: u32) -> u32 {
        self.swap(value, Relaxed)
    }

    fn fence() {
        fence(Ordering::SeqCst);
    }
}

/// It begins as zeros. Its layout belongs to the version of the wire.
#[repr(C)]
pub(super) struct Ring<W = AtomicU32> {
    pub(super) published: W,
    pub(super) is_asleep: W,
    pub(super) entries: [W; ENTRIES],
}

#[derive(Default)]
pub(super) struct Sender {
    published: u32,
}

impl Sender {
    /// Publishes a message, and the buffer that was written before. Returns whether the receiver
    /// must be woken.
    pub(super) fn publish<W: Word>(&mut self, ring: &Ring<W>, message: Message) -> bool {
        let entry = message.bytes | (message.credits << CREDITS_SHIFT);
        ring.entries[self.published as usize % ENTRIES].store(entry, Relaxed);
        self.published = self.published.wrapping_add(1);
        ring.published.store(self.published, Release);

        W::fence();
        ring.is_asleep.swap(0) != 0
    }
}

#[derive(Default)]
pub(super) struct Receiver {
    taken: u32,
}

impl Receiver {
    pub(super) fn take<W: Word>(&mut self, ring: &Ring<W>) -> io::Result<Option<Message>> {
        match ring.published.load(Acquire).wrapping_sub(self.taken) {
            0 => return Ok(None),
            1..=MESSAGES_MAX => {}
            count => {
                let text = format!("the peer has published too many messages: count={count}");
                return Err(io::Error::new(io::ErrorKind::InvalidData, text));
            }
        }

        let entry = ring.entries[self.taken as usize % ENTRIES].load(Relaxed);
        self.taken = self.taken.wrapping_add(1);
        Ok(Some(Message { bytes: (entry as u16).into(), credits: entry >> CREDITS_SHIFT }))
    }

    /// Asks for a wake-up. Returns false if a message has arrived meanwhile.
    pub(super) fn may_sleep<W: Word>(&self, ring: &Ring<W>) -> bool {
        ring.is_asleep.swap(1);
        W::fence();
        ring.published.load(Relaxed) == self.taken
    }
}
