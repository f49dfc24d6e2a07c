//! The wrapping key of a run with encrypted volumes, and volume keys that its seed decides.

use crate::kernel::{self, HostId};
use libc::{c_int, c_void};
use spline_keys::{DEFAULT_DIR, KeyDir, KeyName, VolumeKey};

const KEY_TEXT: &[u8] = b"000102030405060708090a0b0c0d0e0f101112131415161718191a1b1c1d1e1f";
/// `CTR_DRBG_ENTROPY_LEN` of aws-lc.
const SEED_BYTES: usize = 48;

pub(crate) fn key_name() -> KeyName {
    "main".parse().expect("a valid name")
}

/// Where gateways look by default.
pub(crate) fn key_dir() -> KeyDir {
    KeyDir::new(DEFAULT_DIR.into())
}

/// Gives a host the file of the wrapping key.
pub(crate) fn install_key(host: HostId) {
    let path = key_dir().file(&key_name());
    kernel::with(|kernel| kernel.disk(host).install(&path.to_string_lossy(), KEY_TEXT));
}

type Fill = unsafe extern "C" fn(source: *const c_void, into: *mut u8) -> c_int;

/// `struct entropy_source_methods` of aws-lc.
#[repr(C)]
struct EntropyMethods {
    initialize: extern "C" fn(source: *mut c_void) -> c_int,
    zeroize_thread: extern "C" fn(source: *mut c_void),
    free_thread: extern "C" fn(source: *mut c_void),
    get_seed: Fill,
    get_extra_entropy: Option<Fill>,
    get_prediction_resistance: Option<Fill>,
    id: c_int,
}

unsafe extern "C" {
    // The name has the version of aws-lc-sys. With a new one, also compare `EntropyMethods`.
    #[link_name = "aws_lc_0_48_0_override_entropy_source_method_FOR_TESTING"]
    fn override_entropy_source(methods: *const EntropyMethods);
}

extern "C" fn succeed(_: *mut c_void) -> c_int {
    1
}

extern "C" fn do_nothing(_: *mut c_void) {}

/// # Safety
/// `into` must have room for [`SEED_BYTES`].
unsafe extern "C" fn get_seed(_: *const c_void, into: *mut u8) -> c_int {
    // SAFETY: the caller's promise.
    let filled = unsafe { libc::getrandom(into.cast(), SEED_BYTES, 0) };
    c_int::from(filled == SEED_BYTES as isize)
}

/// Makes aws-lc take its entropy only from `getrandom`, which is simulated. By itself it also asks
/// the processor. To be called before the simulation begins.
pub(crate) fn make_keys_repeat() {
    static METHODS: EntropyMethods = EntropyMethods {
        initialize: succeed,
        zeroize_thread: do_nothing,
        free_thread: do_nothing,
        get_seed,
        get_extra_entropy: None,
        get_prediction_resistance: None,
        id: 0,
    };
    // SAFETY: the methods have the layout that the library expects, and live for ever.
    unsafe { override_entropy_source(&raw const METHODS) };

    // At its first use the library looks at the machine, which must be no part of a run.
    VolumeKey::generate().expect("a random key");
}
