//! The eventfd that notifies a guest of answers in a lent queue.
//!
//! `guest_cannot_crash_us`: nebd could fill the eventfd and make it blocking, and `write` would
//! then stop this thread. So the kernel signals it instead, for the completion of an empty request
//! of io_uring. Linux AIO could do the same, but it delays the end of a process by 30 ms and more,
//! and with it the restart after a crash.
#![allow(unsafe_code)]

use io_uring::{IoUring, opcode};
use std::io;
use std::os::fd::{AsRawFd, OwnedFd};
use std::sync::Once;
use std::sync::atomic::{AtomicBool, Ordering};

/// Each request ends within the call that submits it.
const ENTRIES: u32 = 1;

/// Kernels before 5.18 refuse the flag, which has no other purpose here. They would stop the thread
/// for an RCU grace period to register an eventfd.
fn new_ring() -> io::Result<IoUring> {
    IoUring::builder().setup_submit_all().build(ENTRIES)
}

/// A ring whose completions signal the eventfd.
pub(super) struct CallEventfd(IoUring);

impl CallEventfd {
    /// Whether this process gets rings. A failure may pass, so only a success is remembered.
    pub(super) fn is_possible() -> bool {
        static HAS_WORKED: AtomicBool = AtomicBool::new(false);
        static WARNED: Once = Once::new();
        if HAS_WORKED.load(Ordering::Relaxed) {
            return true;
        }

        let Err(error) = new_ring() else {
            HAS_WORKED.store(true, Ordering::Relaxed);
            return true;
        };
        WARNED.call_once(|| {
            tracing::warn!(
                %error,
                "guests are slower, because this gateway lacks the io_uring of Linux 5.18; see \
                 kernel.io_uring_disabled and the container's seccomp profile, then run `spline \
                 gateway upgrade`"
            );
        });
        false
    }

    /// # Errors
    /// If the descriptor is no eventfd, or this process gets no ring.
    pub(super) fn new(eventfd: &OwnedFd) -> io::Result<Self> {
        let ring = new_ring()?;
        ring.submitter().register_eventfd(eventfd.as_raw_fd())?;
        Ok(Self(ring))
    }

    /// Notifies the guest. Never blocks.
    ///
    /// # Errors
    /// If the kernel lacks memory.
    pub(super) fn notify(&mut self) -> io::Result<()> {
        // SAFETY: the request names no file and no memory.
        let pushed = unsafe { self.0.submission().push(&opcode::Nop::new().build()) };
        pushed.map_err(io::Error::other)?;

        self.0.submit()?;
        self.0.completion().for_each(drop);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use rustix::event::{EventfdFlags, eventfd};
    use rustix::fs::{MemfdFlags, memfd_create};

    #[test]
    fn each_notification_counts_and_a_full_eventfd_does_not_block() {
        const MANY: u64 = 1000;
        let guest = eventfd(0, EventfdFlags::empty()).expect("an eventfd");
        let mut call = CallEventfd::new(&guest).expect("a ring");
        (0..MANY).for_each(|_| call.notify().expect("notifies"));
        let mut count = [0; 8];
        rustix::io::read(&guest, &mut count).expect("reads");
        assert_eq!(u64::from_ne_bytes(count), MANY);

        rustix::io::write(&guest, &(u64::MAX - 1).to_ne_bytes()).expect("fills");
        call.notify().expect("notifies");

        let file = memfd_create("other", MemfdFlags::CLOEXEC).expect("a file");
        assert!(CallEventfd::new(&file).is_err());
    }
}
