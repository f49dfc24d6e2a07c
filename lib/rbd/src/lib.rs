//! Images of Ceph RBD, through the librbd that is installed on the host.
//!
//! Used by the gateway's engine for such images. The library is loaded when the first image is
//! opened, so nothing of Ceph is needed to build Spline, or to run it without such images. Knows:
//! calls of librbd and librados, and who owns which memory. Must not know: sessions, volumes,
//! runtimes.
//!
//! Every call except those that start a request ([`Image::read`], [`Image::write`],
//! [`Image::request`]) blocks, and waits for as long as the cluster does not answer: call them on
//! threads of their own. An assertion that fails in librbd ends the process.

mod client;
mod ffi;
mod image;
mod loader;

pub use client::{Client, Settings};
pub use image::{Image, ImageName, Op, Owner, Watcher};
pub use loader::NotLoaded;
pub use rustix::io::Errno;

/// Why a call failed.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum RbdError {
    /// The library is missing.
    #[error(transparent)]
    NotLoaded(#[from] NotLoaded),
    /// A call of the library failed.
    #[error("{call} failed: error={errno}")]
    Call {
        /// The function.
        call: &'static str,
        /// Its result.
        errno: Errno,
    },
    /// A setting is refused.
    #[error("Ceph does not accept a setting: option={option} value={value:?} error={errno}")]
    Option {
        /// Its name in Ceph.
        option: String,
        /// The value that was refused.
        value: String,
        /// The result.
        errno: Errno,
    },
    /// A text that was to be given to the library contains a zero byte.
    #[error("text contains a zero byte: value={0:?}")]
    Text(String),
}

impl RbdError {
    /// The error number, if the library returned one.
    pub const fn errno(&self) -> Option<Errno> {
        match self {
            Self::Call { errno, .. } | Self::Option { errno, .. } => Some(*errno),
            Self::NotLoaded(_) | Self::Text(_) => None,
        }
    }
}

/// The result of a call: a number, or a negative error number.
fn checked(call: &'static str, result: i64) -> Result<u64, RbdError> {
    u64::try_from(result).map_err(|_| RbdError::Call { call, errno: errno_of(result) })
}

/// The error number in a negative result.
fn errno_of(result: i64) -> Errno {
    // Error numbers of the system are far below 2^16.
    Errno::from_raw_os_error(i32::try_from(-result).unwrap_or(libc::EIO))
}

fn text(text: &str) -> Result<std::ffi::CString, RbdError> {
    std::ffi::CString::new(text).map_err(|_| RbdError::Text(text.to_owned()))
}
