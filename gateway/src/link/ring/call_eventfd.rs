//! The eventfd that notifies a guest of answers in a lent queue.
//!
//! `guest_cannot_crash_us`: nebd could fill the eventfd and make it blocking, and `write` would
//! then stop this thread. So the kernel signals it instead, as the completion of an empty
//! asynchronous read.
#![allow(unsafe_code)]

use rustix::fs::{MemfdFlags, memfd_create};
use std::io;
use std::os::fd::{AsRawFd, OwnedFd};
use std::sync::OnceLock;

/// Completions that the context holds before they are taken.
const EVENTS: usize = 256;
/// How often a notification is tried. Other threads may fill the context again in between.
const TRIES: usize = 8;
/// linux/aio_abi.h.
const IOCB_FLAG_RESFD: u32 = 1;

/// `struct iocb` of linux/aio_abi.h. Its zeros ask for a read of no bytes.
#[repr(C)]
#[derive(Default)]
struct Request {
    data: u64,
    key_and_flags: [u32; 2],
    opcode: u16,
    priority: i16,
    file: u32,
    buffer: u64,
    bytes: u64,
    offset: i64,
    reserved: u64,
    flags: u32,
    eventfd: u32,
}

/// `struct io_event`.
type Completion = [u64; 4];

/// The context of this process. It is never destroyed.
struct Context {
    id: libc::c_ulong,
    empty_file: OwnedFd,
}

impl Context {
    fn get() -> Option<&'static Self> {
        static CONTEXT: OnceLock<Option<Context>> = OnceLock::new();
        let warn = |error| {
            tracing::warn!(
                %error,
                "guests are slower, because this gateway gets no context for asynchronous IO; \
                 raise fs.aio-max-nr, then run spline gateway upgrade"
            );
        };
        CONTEXT.get_or_init(|| Self::new().map_err(warn).ok()).as_ref()
    }

    fn new() -> io::Result<Self> {
        let (empty_file, mut id) = (memfd_create("spline-empty", MemfdFlags::CLOEXEC)?, 0);
        // SAFETY: the kernel writes one id.
        let result = unsafe { libc::syscall(libc::SYS_io_setup, EVENTS, &raw mut id) };
        if result == 0 { Ok(Self { id, empty_file }) } else { Err(io::Error::last_os_error()) }
    }

    fn submit(&self, eventfd: &OwnedFd) -> io::Result<()> {
        let mut request = Request {
            file: self.empty_file.as_raw_fd().cast_unsigned(),
            flags: IOCB_FLAG_RESFD,
            eventfd: eventfd.as_raw_fd().cast_unsigned(),
            ..Request::default()
        };
        let list = [&raw mut request];

        // SAFETY: the kernel uses the request only during the call, and the request has no buffer.
        let count =
            unsafe { libc::syscall(libc::SYS_io_submit, self.id, list.len(), list.as_ptr()) };
        if count == 1 { Ok(()) } else { Err(io::Error::last_os_error()) }
    }

    fn drop_completions(&self) {
        let mut completions = [Completion::default(); EVENTS];
        let no_wait = libc::timespec { tv_sec: 0, tv_nsec: 0 };
        // SAFETY: the kernel writes at most as many completions as there is room for.
        unsafe {
            let into = completions.as_mut_ptr();
            libc::syscall(libc::SYS_io_getevents, self.id, 0usize, EVENTS, into, &raw const no_wait)
        };
    }
}

/// The eventfd.
pub(super) struct CallEventfd {
    context: &'static Context,
    eventfd: OwnedFd,
}

impl CallEventfd {
    /// Whether this process may use asynchronous IO.
    pub(super) fn is_possible() -> bool {
        Context::get().is_some()
    }

    /// `None` if it may not.
    pub(super) fn new(eventfd: OwnedFd) -> Option<Self> {
        Some(Self { context: Context::get()?, eventfd })
    }

    /// Notifies the guest. Never blocks.
    ///
    /// # Errors
    /// If the descriptor is no eventfd.
    pub(super) fn notify(&self) -> io::Result<()> {
        for _ in 1..TRIES {
            match self.context.submit(&self.eventfd) {
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                    self.context.drop_completions();
                }
                submitted => return submitted,
            }
        }
        self.context.submit(&self.eventfd)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use rustix::event::{EventfdFlags, eventfd};

    #[test]
    fn each_notification_counts_and_a_full_eventfd_does_not_block() {
        let guest = eventfd(0, EventfdFlags::empty()).expect("an eventfd");
        let call = CallEventfd::new(guest.try_clone().expect("clones")).expect("a context");
        let many = 100 * EVENTS as u64;
        (0..many).for_each(|_| call.notify().expect("notifies"));
        let mut count = [0; 8];
        rustix::io::read(&guest, &mut count).expect("reads");
        assert_eq!(u64::from_ne_bytes(count), many);

        rustix::io::write(&guest, &(u64::MAX - 1).to_ne_bytes()).expect("fills");
        call.notify().expect("notifies");

        let file = memfd_create("other", MemfdFlags::CLOEXEC).expect("a file");
        assert!(CallEventfd::new(file).expect("a context").notify().is_err());
    }
}
