//! The functions of librbd and librados that this crate calls, as they are declared in `librbd.h`
//! and `librados.h` of Ceph 14 to 18.

use libc::{c_char, c_int, c_void, iovec, size_t, ssize_t};

/// `rados_t`, `rados_ioctx_t`, `rbd_image_t` or `rbd_completion_t`.
pub(crate) type Handle = *mut c_void;
/// Called for each extent: offset, length, whether it has data, and the argument of the call.
pub(crate) type OnExtent = unsafe extern "C" fn(u64, size_t, c_int, *mut c_void) -> c_int;
/// Called when a request has ended: its completion, and the argument of the completion.
pub(crate) type OnEnd = unsafe extern "C" fn(Handle, *mut c_void);
/// Called when an image has changed, with the argument of `rbd_update_watch`.
pub(crate) type OnChange = unsafe extern "C" fn(*mut c_void);

/// `RBD_LOCK_MODE_EXCLUSIVE`.
pub(crate) const LOCK_EXCLUSIVE: c_int = 0;
/// `RBD_WRITE_ZEROES_FLAG_THICK_PROVISION`.
pub(crate) const ZERO_THICK: c_int = 1;
/// `RBD_FEATURE_EXCLUSIVE_LOCK`.
pub(crate) const FEATURE_EXCLUSIVE_LOCK: u64 = 1 << 2;
/// `RBD_FEATURE_FAST_DIFF`.
pub(crate) const FEATURE_FAST_DIFF: u64 = 1 << 4;
/// `RBD_FLAG_FAST_DIFF_INVALID`.
pub(crate) const FLAG_FAST_DIFF_INVALID: u64 = 1 << 1;

/// `rbd_image_watcher_t`.
#[repr(C)]
#[derive(Clone, Copy)]
pub(crate) struct RawWatcher {
    pub(crate) address: *mut c_char,
    pub(crate) client: i64,
    pub(crate) cookie: u64,
}

/// `rbd_config_option_t`.
#[repr(C)]
#[derive(Clone, Copy)]
pub(crate) struct RawOption {
    pub(crate) name: *mut c_char,
    pub(crate) value: *mut c_char,
    pub(crate) source: c_int,
}

macro_rules! functions {
    ($($name:ident: fn($($argument:ty),*) $(-> $result:ty)?;)*) => {
        /// One pointer for each function.
        pub(crate) struct Functions {
            /// `rados_blocklist_add`, which had another name before Ceph 16.
            pub(crate) rados_blocklist_add: unsafe extern "C" fn(Handle, *mut c_char, u32) -> c_int,
            $(pub(crate) $name: unsafe extern "C" fn($($argument),*) $(-> $result)?,)*
        }

        impl Functions {
            /// Finds the functions in a library and in those that it is linked with.
            ///
            /// # Safety
            /// The library is librbd, and stays loaded as long as the functions are used.
            pub(crate) unsafe fn find(
                library: &libloading::Library,
            ) -> Result<Self, libloading::Error> {
                // SAFETY: the type is the same under both names.
                let blocklist = unsafe {
                    library
                        .get("rados_blocklist_add")
                        .or_else(|_| library.get("rados_blacklist_add"))
                };
                Ok(Self {
                    rados_blocklist_add: *blocklist?,
                    // SAFETY: the types are those of Ceph's headers.
                    $($name: unsafe { *library.get(stringify!($name))? },)*
                })
            }
        }
    };
}

functions! {
    rados_create2: fn(*mut Handle, *const c_char, *const c_char, u64) -> c_int;
    rados_conf_read_file: fn(Handle, *const c_char) -> c_int;
    rados_conf_set: fn(Handle, *const c_char, *const c_char) -> c_int;
    rados_connect: fn(Handle) -> c_int;
    rados_shutdown: fn(Handle);
    rados_cluster_fsid: fn(Handle, *mut c_char, size_t) -> c_int;
    rados_get_instance_id: fn(Handle) -> u64;
    rados_wait_for_latest_osdmap: fn(Handle) -> c_int;
    rados_ioctx_create: fn(Handle, *const c_char, *mut Handle) -> c_int;
    rados_ioctx_set_namespace: fn(Handle, *const c_char);
    rados_ioctx_get_id: fn(Handle) -> i64;
    rados_ioctx_destroy: fn(Handle);
    rados_getxattr: fn(Handle, *const c_char, *const c_char, *mut c_char, size_t) -> c_int;
    rados_setxattr: fn(Handle, *const c_char, *const c_char, *const c_char, size_t) -> c_int;
    rados_rmxattr: fn(Handle, *const c_char, *const c_char) -> c_int;
    rados_notify2: fn(
        Handle, *const c_char, *const c_char, c_int, u64, *mut *mut c_char, *mut size_t
    ) -> c_int;
    rbd_create: fn(Handle, *const c_char, u64, *mut c_int) -> c_int;
    rbd_open: fn(Handle, *const c_char, *mut Handle, *const c_char) -> c_int;
    rbd_open_read_only: fn(Handle, *const c_char, *mut Handle, *const c_char) -> c_int;
    rbd_close: fn(Handle) -> c_int;
    rbd_get_size: fn(Handle, *mut u64) -> c_int;
    rbd_get_features: fn(Handle, *mut u64) -> c_int;
    rbd_get_flags: fn(Handle, *mut u64) -> c_int;
    rbd_get_overlap: fn(Handle, *mut u64) -> c_int;
    rbd_get_id: fn(Handle, *mut c_char, size_t) -> c_int;
    rbd_get_name: fn(Handle, *mut c_char, *mut size_t) -> c_int;
    rbd_lock_acquire: fn(Handle, c_int) -> c_int;
    rbd_lock_release: fn(Handle) -> c_int;
    rbd_lock_get_owners: fn(Handle, *mut c_int, *mut *mut c_char, *mut size_t) -> c_int;
    rbd_lock_get_owners_cleanup: fn(*mut *mut c_char, size_t);
    rbd_lock_break: fn(Handle, c_int, *const c_char) -> c_int;
    rbd_watchers_list: fn(Handle, *mut RawWatcher, *mut size_t) -> c_int;
    rbd_watchers_list_cleanup: fn(*mut RawWatcher, size_t);
    rbd_config_image_list: fn(Handle, *mut RawOption, *mut c_int) -> c_int;
    rbd_config_image_list_cleanup: fn(*mut RawOption, c_int);
    rbd_metadata_get: fn(Handle, *const c_char, *mut c_char, *mut size_t) -> c_int;
    rbd_metadata_set: fn(Handle, *const c_char, *const c_char) -> c_int;
    rbd_aio_create_completion: fn(*mut c_void, OnEnd, *mut Handle) -> c_int;
    rbd_aio_get_return_value: fn(Handle) -> ssize_t;
    rbd_aio_release: fn(Handle);
    rbd_aio_readv: fn(Handle, *const iovec, c_int, u64, Handle) -> c_int;
    rbd_aio_writev: fn(Handle, *const iovec, c_int, u64, Handle) -> c_int;
    rbd_aio_flush: fn(Handle, Handle) -> c_int;
    rbd_aio_write_zeroes: fn(Handle, u64, size_t, Handle, c_int, c_int) -> c_int;
    rbd_update_watch: fn(Handle, *mut u64, OnChange, *mut c_void) -> c_int;
    rbd_update_unwatch: fn(Handle, u64) -> c_int;
    rbd_diff_iterate2: fn(Handle, *const c_char, u64, u64, u8, u8, OnExtent, *mut c_void) -> c_int;
}
