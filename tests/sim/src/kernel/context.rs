//! What a simulated thread needs to run on the one real thread: a stack, and thread-local storage.
//!
//! tokio keeps its runtime in thread-local values, so threads must not share them. The C library
//! makes such storage only for a real thread. So each context starts one that does nothing, and
//! points the processor's thread pointer at its storage while the context runs.

use corosensei::stack::DefaultStack;
use corosensei::{Coroutine, CoroutineResult, Yielder};
use std::cell::Cell;
use std::ffi::c_void;
use std::mem::{ManuallyDrop, MaybeUninit};
use std::ptr;

/// Unoptimised futures are large. Only pages that are touched take memory.
const STACK_BYTES: usize = 8 << 20;
/// The stack of the idle thread also holds the thread-local storage.
const IDLE_STACK_BYTES: usize = 128 << 10;

thread_local! {
    static YIELDER: Cell<*const Yielder<(), ()>> = const { Cell::new(ptr::null()) };
}

pub(crate) struct Context {
    /// Dropped only once it has ended: that would unwind the stack of a killed thread.
    coroutine: ManuallyDrop<Coroutine<(), (), ()>>,
    /// The idle thread. Its number is the address of its storage.
    pub(crate) pthread: libc::pthread_t,
}

impl Context {
    pub(crate) fn new(main: impl FnOnce() + 'static) -> Self {
        let stack = DefaultStack::new(STACK_BYTES).expect("memory for a stack");
        let coroutine = Coroutine::with_stack(stack, |yielder, ()| {
            YIELDER.set(yielder);
            main();
        });
        Self { coroutine: ManuallyDrop::new(coroutine), pthread: start_idle_thread() }
    }

    /// Runs the thread until it calls [`Context::suspend`]. Returns whether it has ended instead.
    pub(crate) fn resume(&mut self) -> bool {
        let own = thread_pointer::swap(self.pthread as usize);
        let result = self.coroutine.resume(());
        thread_pointer::swap(own);
        result == CoroutineResult::Return(())
    }

    /// Returns from [`Context::resume`].
    pub(crate) fn suspend() {
        // SAFETY: the yielder lies on the stack of the calling thread, below this call.
        unsafe { YIELDER.get().as_ref() }.expect("a simulated thread").suspend(());
    }
}

impl Drop for Context {
    fn drop(&mut self) {
        if self.coroutine.done() {
            // SAFETY: it is not used again.
            unsafe { ManuallyDrop::drop(&mut self.coroutine) };
        }
    }
}

/// Starts a real thread, and returns when that will never run again.
fn start_idle_thread() -> libc::pthread_t {
    extern "C" fn idle(started: *mut c_void) -> *mut c_void {
        // SAFETY: the semaphore lives until it is posted.
        unsafe {
            libc::sem_post(started.cast());
            loop {
                libc::pause();
            }
        }
    }

    let was_inside = super::IS_INSIDE.swap(false, super::Ordering::Relaxed);
    let (mut started, mut attributes) = (MaybeUninit::uninit(), MaybeUninit::uninit());
    let (started, attributes, mut thread) = (started.as_mut_ptr(), attributes.as_mut_ptr(), 0);
    // SAFETY: semaphore and attributes are initialised before they are used.
    unsafe {
        libc::sem_init(started, 0, 0);
        libc::pthread_attr_init(attributes);
        libc::pthread_attr_setstacksize(attributes, IDLE_STACK_BYTES);
        assert_eq!(libc::pthread_create(&mut thread, attributes, idle, started.cast()), 0);
        while libc::sem_wait(started) != 0 {}
    }
    super::IS_INSIDE.store(was_inside, super::Ordering::Relaxed);
    thread
}

#[cfg(target_arch = "x86_64")]
mod thread_pointer {
    /// The bit of `AT_HWCAP2` by which Linux 5.9 and later allow the instructions.
    const FSGSBASE: libc::c_ulong = 2;

    /// Sets the thread pointer, and returns the previous one.
    pub(super) fn swap(new: usize) -> usize {
        // SAFETY: it only reads a number.
        let is_allowed = unsafe { libc::getauxval(libc::AT_HWCAP2) } & FSGSBASE != 0;
        assert!(is_allowed, "the simulation needs Linux 5.9 and a processor with FSGSBASE");

        let old;
        // SAFETY: `new` is the storage of a thread that does not run, or the caller's own. The
        // caller uses no thread-local value until it has swapped back.
        unsafe { std::arch::asm!("rdfsbase {}", "wrfsbase {}", out(reg) old, in(reg) new) };
        old
    }
}

#[cfg(not(target_arch = "x86_64"))]
mod thread_pointer {
    pub(super) fn swap(_: usize) -> usize {
        panic!("the simulation runs only on x86-64")
    }
}
