//! The seam between the product and the [kernel](crate::kernel): functions with the names of the C
//! library's, which the linker binds in place of those.
//!
//! So the simulation runs the very code of a release, with std, tokio, tonic, openraft and redb,
//! and the product pays nothing for it. Outside of a simulated thread, each function calls the
//! real one. `tests/tidy` keeps the simulated crates from making system calls in other ways.

/// Defines functions of the C library. A simulated thread gets the body if the condition holds. It
/// is unsafe code that relies on the contract of the real function, and returns the result or an
/// error number.
macro_rules! interpose {
    ($($(#[when($condition:expr)])?
        fn $name:ident($($argument:ident: $type:ty),* $(,)?) -> $output:ty $body:block)*) => {$(
        #[unsafe(no_mangle)]
        #[allow(unused_variables, unused_unsafe, unused_braces, clippy::redundant_closure_call)]
        unsafe extern "C" fn $name($($argument: $type),*) -> $output {
            if $crate::kernel::is_inside() $(&& $condition)? {
                // SAFETY: the caller keeps the contract of the real function.
                let result: Result<$output, $crate::kernel::Errno> = (|| unsafe { $body })();
                return result.unwrap_or_else($crate::interposition::Failure::with_errno);
            }

            static REAL: std::sync::atomic::AtomicPtr<libc::c_void> =
                std::sync::atomic::AtomicPtr::new(std::ptr::null_mut());
            let real = $crate::interposition::find(&REAL, concat!(stringify!($name), "\0"));
            type Real = unsafe extern "C" fn($($type),*) -> $output;
            // SAFETY: the real function has this signature. On Linux, those with variable
            // arguments take numbers and pointers as all others do.
            unsafe { std::mem::transmute::<*mut libc::c_void, Real>(real)($($argument),*) }
        }
    )*};
}

mod file_io;
#[expect(invalid_runtime_symbol_definitions, reason = "Linux passes `open` its mode as usual")]
mod paths;
mod sockets;
mod streams;
mod system;

use crate::kernel::{Errno, descriptors};
use libc::{c_int, c_void};
use std::sync::atomic::{AtomicPtr, Ordering};

fn is_simulated(descriptor: c_int) -> bool {
    descriptor >= descriptors::FIRST
}

/// The address of the C library's function `name`, which ends with a zero byte.
fn find(cache: &AtomicPtr<c_void>, name: &str) -> *mut c_void {
    if cache.load(Ordering::Relaxed).is_null() {
        // SAFETY: the name ends with a zero byte.
        let found = unsafe { libc::dlsym(libc::RTLD_NEXT, name.as_ptr().cast()) };
        assert!(!found.is_null(), "the C library lacks {name}");
        cache.store(found, Ordering::Relaxed);
    }
    cache.load(Ordering::Relaxed)
}

/// A result by which a function of the C library can report an error.
trait Failure: Sized {
    const FAILED: Self;

    fn with_errno(error: Errno) -> Self {
        // SAFETY: it is the calling thread's own.
        unsafe { *libc::__errno_location() = error };
        Self::FAILED
    }
}

impl Failure for i32 {
    const FAILED: Self = -1;
}

impl Failure for i64 {
    const FAILED: Self = -1;
}

impl Failure for isize {
    const FAILED: Self = -1;
}

impl Failure for u32 {
    const FAILED: Self = Self::MAX;
}

impl Failure for () {
    const FAILED: Self = ();
}

impl<T> Failure for *mut T {
    const FAILED: Self = std::ptr::null_mut();
}
