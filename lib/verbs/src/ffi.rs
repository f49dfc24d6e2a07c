//! The part of `infiniband/verbs.h` that this crate uses, for 64 bits. Fields that it neither reads
//! nor sets are padding.

use crate::VerbsError;
use libc::{c_char, c_int, c_uint, c_void, size_t, ssize_t};
use std::io;
use std::ptr::NonNull;
use std::sync::OnceLock;

/// The name of the library in every distribution.
const LIBRARY: &str = "libibverbs.so.1";

pub(crate) const GID_TYPE_ROCE_V2: u32 = 2;
pub(crate) const PORT_ACTIVE: c_uint = 4;
pub(crate) const ACCESS_LOCAL_WRITE: c_int = 1;
pub(crate) const QPT_RC: c_uint = 2;
pub(crate) const WR_SEND_WITH_IMM: c_uint = 3;
pub(crate) const WC_WITH_IMM: c_uint = 2;

/// `enum ibv_qp_state`.
pub(crate) mod state {
    pub(crate) const INIT: libc::c_uint = 1;
    pub(crate) const READY_TO_RECEIVE: libc::c_uint = 2;
    pub(crate) const READY_TO_SEND: libc::c_uint = 3;
}

/// `enum ibv_qp_attr_mask`.
pub(crate) mod mask {
    use libc::c_int;

    pub(crate) const STATE: c_int = 1;
    pub(crate) const ACCESS_FLAGS: c_int = 1 << 3;
    pub(crate) const PKEY_INDEX: c_int = 1 << 4;
    pub(crate) const PORT: c_int = 1 << 5;
    pub(crate) const AV: c_int = 1 << 7;
    pub(crate) const PATH_MTU: c_int = 1 << 8;
    pub(crate) const TIMEOUT: c_int = 1 << 9;
    pub(crate) const RETRY_CNT: c_int = 1 << 10;
    pub(crate) const RNR_RETRY: c_int = 1 << 11;
    pub(crate) const RQ_PSN: c_int = 1 << 12;
    pub(crate) const MAX_QP_RD_ATOMIC: c_int = 1 << 13;
    pub(crate) const MIN_RNR_TIMER: c_int = 1 << 15;
    pub(crate) const SQ_PSN: c_int = 1 << 16;
    pub(crate) const MAX_DEST_RD_ATOMIC: c_int = 1 << 17;
    pub(crate) const DEST_QPN: c_int = 1 << 20;
}

/// A device, a protection domain or a completion queue.
pub(crate) type Handle = *mut c_void;

/// The front of `ibv_context`. The header's inline functions call the driver through it.
#[repr(C)]
pub(crate) struct Context {
    before_polling: [usize; 12],
    pub(crate) poll_cq: unsafe extern "C" fn(Handle, c_int, *mut WorkCompletion) -> c_int,
    pub(crate) req_notify_cq: unsafe extern "C" fn(Handle, c_int) -> c_int,
    before_posting: [usize; 12],
    pub(crate) post_send: unsafe extern "C" fn(*mut Qp, *mut SendRequest, *mut Handle) -> c_int,
    pub(crate) post_recv: unsafe extern "C" fn(*mut Qp, *mut ReceiveRequest, *mut Handle) -> c_int,
}

/// The front of `ibv_comp_channel`.
#[repr(C)]
pub(crate) struct CompletionChannel {
    context: usize,
    pub(crate) fd: c_int,
}

/// The front of `ibv_mr`.
#[repr(C)]
pub(crate) struct MemoryRegion {
    padding: [u32; 9],
    pub(crate) lkey: u32,
}

/// The front of `ibv_qp`.
#[repr(C)]
pub(crate) struct Qp {
    padding: [u32; 13],
    pub(crate) qp_num: u32,
}

/// `ibv_gid_entry`.
#[repr(C, align(8))]
#[derive(Clone, Copy, Default)]
pub(crate) struct GidEntry {
    pub(crate) gid: [u8; 16],
    pub(crate) gid_index: u32,
    pub(crate) port_num: u32,
    pub(crate) gid_type: u32,
    pub(crate) ndev_ifindex: u32,
}

/// `ibv_port_attr`, with room for the fields of later versions.
#[repr(C)]
#[derive(Default)]
pub(crate) struct PortAttributes {
    pub(crate) state: c_uint,
    max_mtu: c_uint,
    pub(crate) active_mtu: c_uint,
    padding: [u32; 29],
}

/// `ibv_qp_init_attr`.
#[repr(C)]
#[derive(Default)]
pub(crate) struct QpInit {
    pub(crate) qp_context: Handle,
    pub(crate) send_cq: Handle,
    pub(crate) recv_cq: Handle,
    pub(crate) srq: Handle,
    pub(crate) max_send_wr: u32,
    pub(crate) max_recv_wr: u32,
    pub(crate) max_send_sge: u32,
    pub(crate) max_recv_sge: u32,
    pub(crate) max_inline_data: u32,
    pub(crate) qp_type: c_uint,
    pub(crate) sq_sig_all: c_int,
}

/// `ibv_ah_attr`.
#[repr(C, align(8))]
#[derive(Default)]
pub(crate) struct Route {
    pub(crate) dgid: [u8; 16],
    pub(crate) flow_label: u32,
    pub(crate) sgid_index: u8,
    pub(crate) hop_limit: u8,
    pub(crate) padding: [u8; 7],
    pub(crate) is_global: u8,
    pub(crate) port_num: u8,
}

/// `ibv_qp_attr`.
#[repr(C)]
#[derive(Default)]
pub(crate) struct QpAttributes {
    pub(crate) qp_state: c_uint,
    pub(crate) cur_qp_state: c_uint,
    pub(crate) path_mtu: c_uint,
    pub(crate) before_sequences: [u32; 2],
    pub(crate) rq_psn: u32,
    pub(crate) sq_psn: u32,
    pub(crate) dest_qp_num: u32,
    pub(crate) qp_access_flags: c_uint,
    pub(crate) cap: [u32; 5],
    pub(crate) ah_attr: Route,
    pub(crate) alt_ah_attr: Route,
    pub(crate) before_timers: [u8; 8],
    pub(crate) min_rnr_timer: u8,
    pub(crate) port_num: u8,
    pub(crate) timeout: u8,
    pub(crate) retry_cnt: u8,
    pub(crate) rnr_retry: u8,
    pub(crate) padding: [u8; 11],
}

/// `ibv_sge`.
#[repr(C)]
pub(crate) struct Segment {
    pub(crate) addr: u64,
    pub(crate) length: u32,
    pub(crate) lkey: u32,
}

/// `ibv_send_wr`.
#[repr(C)]
#[derive(Default)]
pub(crate) struct SendRequest {
    pub(crate) wr_id: u64,
    pub(crate) next: Handle,
    pub(crate) sg_list: *const Segment,
    pub(crate) num_sge: c_int,
    pub(crate) opcode: c_uint,
    pub(crate) send_flags: c_uint,
    pub(crate) imm_data: u32,
    pub(crate) padding: [u64; 11],
}

/// `ibv_recv_wr`.
#[repr(C)]
pub(crate) struct ReceiveRequest {
    pub(crate) wr_id: u64,
    pub(crate) next: Handle,
    pub(crate) sg_list: *const Segment,
    pub(crate) num_sge: c_int,
}

/// `ibv_wc`.
#[repr(C)]
#[derive(Default)]
pub(crate) struct WorkCompletion {
    pub(crate) wr_id: u64,
    pub(crate) status: c_uint,
    before_length: [u32; 2],
    pub(crate) byte_len: u32,
    pub(crate) imm_data: u32,
    before_flags: [u32; 2],
    pub(crate) wc_flags: c_uint,
    padding: [u32; 2],
}

const _: () = {
    use std::mem::offset_of;
    assert!(offset_of!(Context, poll_cq) == 96 && offset_of!(Context, post_send) == 208);
    assert!(size_of::<GidEntry>() == 32 && size_of::<QpInit>() == 64);
    assert!(size_of::<Route>() == 32 && offset_of!(Route, is_global) == 29);
    assert!(size_of::<QpAttributes>() == 144 && offset_of!(QpAttributes, ah_attr) == 56);
    assert!(offset_of!(QpAttributes, min_rnr_timer) == 128);
    assert!(size_of::<SendRequest>() == 128 && size_of::<ReceiveRequest>() == 32);
    assert!(size_of::<WorkCompletion>() == 48 && offset_of!(WorkCompletion, wc_flags) == 36);
};

macro_rules! functions {
    ($($name:ident: fn($($argument:ty),*) $(-> $result:ty)?;)*) => {
        /// One pointer for each function.
        pub(crate) struct Functions {
            $(pub(crate) $name: unsafe extern "C" fn($($argument),*) $(-> $result)?,)*
        }

        fn load(name: &str) -> Result<Functions, libloading::Error> {
            // SAFETY: the initialisers of libibverbs have no conditions.
            let library = std::mem::ManuallyDrop::new(unsafe { libloading::Library::new(name) }?);
            // SAFETY: the types are those of the header, and the library is never unloaded.
            Ok(Functions { $($name: unsafe { *library.get(stringify!($name))? },)* })
        }
    };
}

functions! {
    ibv_get_device_list: fn(*mut c_int) -> *mut Handle;
    ibv_free_device_list: fn(*mut Handle);
    ibv_open_device: fn(Handle) -> *mut Context;
    ibv_close_device: fn(*mut Context) -> c_int;
    _ibv_query_gid_table: fn(*mut Context, *mut GidEntry, size_t, u32, size_t) -> ssize_t;
    ibv_query_port: fn(*mut Context, u8, *mut PortAttributes) -> c_int;
    ibv_alloc_pd: fn(*mut Context) -> Handle;
    ibv_dealloc_pd: fn(Handle) -> c_int;
    ibv_reg_mr: fn(Handle, *mut u8, size_t, c_int) -> *mut MemoryRegion;
    ibv_dereg_mr: fn(*mut MemoryRegion) -> c_int;
    ibv_create_comp_channel: fn(*mut Context) -> *mut CompletionChannel;
    ibv_destroy_comp_channel: fn(*mut CompletionChannel) -> c_int;
    ibv_create_cq: fn(*mut Context, c_int, Handle, *mut CompletionChannel, c_int) -> Handle;
    ibv_destroy_cq: fn(Handle) -> c_int;
    ibv_get_cq_event: fn(*mut CompletionChannel, *mut Handle, *mut Handle) -> c_int;
    ibv_ack_cq_events: fn(Handle, c_uint);
    ibv_create_qp: fn(Handle, *mut QpInit) -> *mut Qp;
    ibv_modify_qp: fn(*mut Qp, *mut QpAttributes, c_int) -> c_int;
    ibv_destroy_qp: fn(*mut Qp) -> c_int;
    ibv_wc_status_str: fn(c_uint) -> *const c_char;
}

/// The functions of the library. If it is missing, the next call looks for it again.
pub(crate) fn functions() -> Result<&'static Functions, VerbsError> {
    static FUNCTIONS: OnceLock<Functions> = OnceLock::new();
    if let Some(functions) = FUNCTIONS.get() {
        return Ok(functions);
    }
    let loaded = load(LIBRARY).map_err(|error| VerbsError::NotLoaded(error.to_string()))?;
    Ok(FUNCTIONS.get_or_init(|| loaded))
}

/// An object of the library, with the function that destroys it.
pub(crate) struct Owned<T> {
    object: NonNull<T>,
    destroy: unsafe extern "C" fn(*mut T) -> c_int,
}

impl<T> Owned<T> {
    /// Takes what `call` has just returned.
    ///
    /// # Safety
    /// `object` is null, or nobody else destroys it.
    pub(crate) unsafe fn new(
        call: &'static str,
        object: *mut T,
        destroy: unsafe extern "C" fn(*mut T) -> c_int,
    ) -> Result<Self, VerbsError> {
        let failed = || VerbsError::Call { call, error: io::Error::last_os_error() };
        Ok(Self { object: NonNull::new(object).ok_or_else(failed)?, destroy })
    }

    pub(crate) fn get(&self) -> *mut T {
        self.object.as_ptr()
    }
}

impl<T> Drop for Owned<T> {
    fn drop(&mut self) {
        // SAFETY: it is destroyed once. That fails only if the device was removed.
        unsafe { (self.destroy)(self.get()) };
    }
}

/// For the calls that return an error number.
pub(crate) fn check(call: &'static str, result: c_int) -> Result<(), VerbsError> {
    let failed = || VerbsError::Call { call, error: io::Error::from_raw_os_error(result.abs()) };
    (result == 0).then_some(()).ok_or_else(failed)
}

#[cfg(test)]
mod tests {
    #[test]
    fn another_library_is_refused() {
        assert!(super::load("libibverbs.so.0").is_err(), "there is none");
        assert!(super::load("libc.so.6").is_err(), "it has none of the functions");
    }
}
