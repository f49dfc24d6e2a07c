//! Notes for the other clients of an image: attributes of its header object.
//!
//! librbd writes metadata through the owner of the lock, and waits for a dead one. A note needs
//! neither the lock nor its owner. Clones and copies of the image do not get it.

use super::Image;
use crate::{Errno, RbdError, checked, text};
use std::ffi::CString;
use std::ptr;
use std::time::Duration;

/// Longest note that is read, bytes: one line.
const NOTE_BYTES_MAX: usize = 1024;

impl Image {
    fn header(&self) -> Result<CString, RbdError> {
        text(&format!("rbd_header.{}", self.id()?.1))
    }

    /// The note with this key.
    ///
    /// # Errors
    /// If it can not be read, or is too long.
    pub fn note(&self, key: &str) -> Result<Option<String>, RbdError> {
        let (header, key) = (self.header()?, text(key)?);
        let mut value = [0u8; NOTE_BYTES_MAX];
        let to = value.as_mut_ptr().cast();
        // SAFETY: the texts outlive the call, which writes at most so many bytes.
        let got = unsafe {
            (self.functions.rados_getxattr)(
                self.io,
                header.as_ptr(),
                key.as_ptr(),
                to,
                NOTE_BYTES_MAX,
            )
        };
        match checked("rados_getxattr", got.into()) {
            Ok(_) => Ok(Some(super::until_zero(&value))),
            Err(RbdError::Call { errno: Errno::NODATA, .. }) => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Stores a note.
    ///
    /// # Errors
    /// If the user may not write the image.
    pub fn set_note(&self, key: &str, value: &str) -> Result<(), RbdError> {
        let (header, key, from) = (self.header()?, text(key)?, value.as_ptr().cast());
        // SAFETY: the texts outlive the call, which reads so many bytes.
        let set = unsafe {
            (self.functions.rados_setxattr)(
                self.io,
                header.as_ptr(),
                key.as_ptr(),
                from,
                value.len(),
            )
        };
        checked("rados_setxattr", set.into()).map(drop)
    }

    /// Removes a note.
    ///
    /// # Errors
    /// If the user may not write the image.
    pub fn remove_note(&self, key: &str) -> Result<(), RbdError> {
        let (header, key) = (self.header()?, text(key)?);
        // SAFETY: the texts outlive the call.
        let removed =
            unsafe { (self.functions.rados_rmxattr)(self.io, header.as_ptr(), key.as_ptr()) };
        checked("rados_rmxattr", removed.into()).map(drop)
    }

    /// Raises [`changed`](Self::changed) in every client that watches the image. Returns whether
    /// all of them have confirmed that within `limit`, which counts in whole seconds.
    ///
    /// # Errors
    /// If the cluster refuses it.
    pub fn announce(&self, limit: Duration) -> Result<bool, RbdError> {
        let header = self.header()?;
        let limit_ms = limit.as_secs().max(1) * 1000;
        // Clients of RBD take an empty message for a change of the header.
        // SAFETY: the text outlives the call. Null pointers mean no message, and that the answers
        // are not wanted.
        let told = unsafe {
            (self.functions.rados_notify2)(
                self.io,
                header.as_ptr(),
                ptr::null(),
                0,
                limit_ms,
                ptr::null_mut(),
                ptr::null_mut(),
            )
        };
        match checked("rados_notify2", told.into()) {
            Ok(_) => Ok(true),
            Err(RbdError::Call { errno: Errno::TIMEDOUT, .. }) => Ok(false),
            Err(error) => Err(error),
        }
    }
}
