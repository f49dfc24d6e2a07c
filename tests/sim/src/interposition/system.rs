//! Clocks, random numbers, threads, and who and where a process is.

use crate::kernel::scheduler::Event;
use crate::kernel::{self, Errno};
use libc::{c_char, c_int, c_long, c_void, clockid_t, pthread_t, timespec};
use rand::RngExt;
use std::time::Duration;

const MEMORY_BYTES: u64 = 16 << 30;

fn read_clock(id: clockid_t) -> Duration {
    kernel::with(|kernel| kernel.host().clock.read(id, kernel.scheduler.now()))
}

/// The simulated time until a clock of this host has counted `time`, or shows it.
fn time_until(time: &timespec, shown_by: Option<clockid_t>) -> Duration {
    let time = Duration::new(time.tv_sec as u64, time.tv_nsec as u32);
    let left = time.saturating_sub(shown_by.map_or(Duration::ZERO, read_clock));
    kernel::with(|kernel| kernel.host().clock.time_for(left))
}

fn fill_randomly(bytes: &mut [u8]) -> usize {
    kernel::with(|kernel| kernel.random.fill(bytes));
    bytes.len()
}

/// As futex(2).
///
/// # Safety
/// `word` must be valid unless threads are woken.
unsafe fn futex(
    word: *const u32,
    operation: c_int,
    value: u32,
    limit: Option<&timespec>,
) -> Result<c_long, Errno> {
    let event = Event::Futex(word.addr());
    let shown_by = match operation & libc::FUTEX_CMD_MASK {
        libc::FUTEX_WAKE => {
            return Ok(kernel::with(|it| it.scheduler.announce(event, value as usize)) as c_long);
        }
        libc::FUTEX_WAIT => None,
        libc::FUTEX_WAIT_BITSET => Some(libc::CLOCK_MONOTONIC),
        other => panic!("futex operation {other} is not simulated"),
    };

    // SAFETY: the caller's promise.
    if unsafe { *word } != value {
        return Err(libc::EAGAIN);
    }
    let limit = limit.map(|limit| time_until(limit, shown_by));
    if kernel::wait(event, limit) { Ok(0) } else { Err(libc::ETIMEDOUT) }
}

type Start = extern "C" fn(*mut c_void) -> *mut c_void;

interpose!(
    fn clock_gettime(id: clockid_t, time: *mut timespec) -> c_int {
        let now = read_clock(id);
        *time = timespec { tv_sec: now.as_secs() as _, tv_nsec: now.subsec_nanos().into() };
        Ok(0)
    }

    fn nanosleep(time: *const timespec, left: *mut timespec) -> c_int {
        kernel::sleep(time_until(&*time, None));
        Ok(0)
    }

    fn clock_nanosleep(
        id: clockid_t,
        flags: c_int,
        time: *const timespec,
        left: *mut timespec,
    ) -> c_int {
        kernel::sleep(time_until(&*time, (flags == libc::TIMER_ABSTIME).then_some(id)));
        Ok(0)
    }

    fn sched_yield() -> c_int {
        kernel::sleep(Duration::ZERO);
        Ok(0)
    }

    fn getrandom(into: *mut u8, bytes: usize, flags: u32) -> isize {
        // Callers test for the function with no bytes at no address.
        Ok(if bytes == 0 {
            0
        } else {
            fill_randomly(std::slice::from_raw_parts_mut(into, bytes)) as isize
        })
    }

    fn syscall(
        number: c_long,
        a: usize,
        b: usize,
        c: usize,
        d: usize,
        e: usize,
        f: usize,
    ) -> c_long {
        match number {
            libc::SYS_futex => futex(a as _, b as _, c as _, (d as *const timespec).as_ref()),
            libc::SYS_getrandom => Ok(getrandom(a as _, b, 0) as c_long),
            libc::SYS_gettid => Ok(1),
            // Also for io_uring, so the product takes its pool of threads.
            _ => Err(libc::ENOSYS),
        }
    }

    fn pthread_create(
        thread: *mut pthread_t,
        attributes: *const c_void,
        start: Start,
        argument: *mut c_void,
    ) -> c_int {
        let main = move || _ = start(argument);
        *thread = kernel::with(|kernel| kernel.scheduler.spawn(kernel.scheduler.process(), main));
        Ok(0)
    }

    fn pthread_join(thread: pthread_t, result: *mut *mut c_void) -> c_int {
        if !kernel::with(|kernel| kernel.scheduler.has_ended(thread)) {
            kernel::wait(Event::ThreadEnd(thread), None);
        }
        Ok(0)
    }

    fn pthread_detach(thread: pthread_t) -> c_int {
        Ok(0)
    }

    fn pthread_setname_np(thread: pthread_t, name: *const c_char) -> c_int {
        Ok(0)
    }

    fn getpid() -> c_int {
        Ok(1)
    }

    fn geteuid() -> u32 {
        Ok(0)
    }

    fn gethostname(name: *mut u8, bytes: usize) -> c_int {
        let own = kernel::with(|kernel| format!("{}\0", kernel.host().name));
        name.copy_from(own.as_ptr(), own.len().min(bytes));
        Ok(0)
    }

    fn sysinfo(info: *mut libc::sysinfo) -> c_int {
        info.write_bytes(0, 1);
        ((*info).totalram, (*info).mem_unit) = (MEMORY_BYTES as _, 1);
        Ok(0)
    }

    fn sched_getaffinity(process: c_int, bytes: usize, set: *mut u8) -> c_int {
        set.write_bytes(0, bytes);
        *set = 0b11;
        Ok(0)
    }
);
