//! A connection to a Ceph cluster. Each costs more than a dozen threads, so images share it.
//!
//! The cluster fences clients, not images: if somebody breaks the lock of one image, every image
//! that was opened through the same client fails from then on.
#![allow(unsafe_code)]

use crate::ffi::{Functions, Handle};
use crate::{RbdError, checked, errno_of, loader, text};
use std::ffi::CStr;
use std::path::PathBuf;
use std::ptr;

/// Bytes of a cluster's id as text, with the zero at its end.
const FSID_BYTES: usize = 37;

/// How to reach a cluster.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Settings {
    /// Ceph's configuration file. `None`: the one that Ceph's own tools find.
    pub config_file: Option<PathBuf>,
    /// The user, without `client.`.
    pub user: String,
    /// Options of Ceph. They replace those of the file.
    pub options: Vec<(String, String)>,
}

/// A connected client.
pub struct Client {
    pub(crate) functions: &'static Functions,
    pub(crate) rados: Handle,
    fsid: String,
}

// SAFETY: every function that gets the handle may be called from any thread, and from several at
// the same time.
unsafe impl Send for Client {}
// SAFETY: as above.
unsafe impl Sync for Client {}

impl Client {
    /// Connects to a cluster. Blocks until a monitor answers, at most for Ceph's
    /// `client_mount_timeout`.
    ///
    /// # Errors
    /// If the library is missing, a setting is wrong, or no monitor accepts the client.
    pub fn connect(settings: &Settings) -> Result<Self, RbdError> {
        let functions = loader::functions()?;
        let (cluster, user) = (text("ceph")?, text(&format!("client.{}", settings.user))?);
        let file =
            settings.config_file.as_ref().map(|path| text(&path.to_string_lossy())).transpose()?;

        let mut rados = ptr::null_mut();
        // SAFETY: the texts outlive the call, which writes the handle.
        let created = unsafe {
            (functions.rados_create2)(&raw mut rados, cluster.as_ptr(), user.as_ptr(), 0)
        };
        checked("rados_create2", created.into())?;
        // From here on the handle is shut down if something fails.
        let mut client = Self { functions, rados, fsid: String::new() };

        let path = file.as_ref().map_or(ptr::null(), |path| path.as_ptr());
        // SAFETY: the handle is not connected yet; a null path means the default places.
        let read = unsafe { (functions.rados_conf_read_file)(rados, path) };
        checked("rados_conf_read_file", read.into())?;

        for (option, value) in &settings.options {
            let (name, content) = (text(option)?, text(value)?);
            // SAFETY: the handle is not connected yet, and the texts outlive the call.
            let set = unsafe { (functions.rados_conf_set)(rados, name.as_ptr(), content.as_ptr()) };
            if set < 0 {
                let (option, value) = (option.clone(), value.clone());
                return Err(RbdError::Option { option, value, errno: errno_of(set.into()) });
            }
        }

        // SAFETY: configured, and connected only here.
        checked("rados_connect", unsafe { (functions.rados_connect)(rados) }.into())?;

        let mut fsid = [0; FSID_BYTES];
        // SAFETY: writes at most so many bytes.
        let got =
            unsafe { (functions.rados_cluster_fsid)(rados, fsid.as_mut_ptr().cast(), fsid.len()) };
        checked("rados_cluster_fsid", got.into())?;
        client.fsid = CStr::from_bytes_until_nul(&fsid)
            .map(|id| id.to_string_lossy().into_owned())
            .unwrap_or_default();
        Ok(client)
    }

    /// The cluster's id.
    pub fn fsid(&self) -> &str {
        &self.fsid
    }

    /// Makes the cluster refuse everything that another client still does, also what is already on
    /// its way. That lasts for an hour, or as long as the cluster's settings say.
    ///
    /// # Errors
    /// `ACCESS` or `PERM` if the user may not do that.
    pub fn fence(&self, address: &str) -> Result<(), RbdError> {
        let address = text(address)?.into_raw();
        // SAFETY: the function gets a text of its own that it may change, and does not keep it.
        let (added, _) = unsafe {
            let added = (self.functions.rados_blocklist_add)(self.rados, address, 0);
            (added, std::ffi::CString::from_raw(address))
        };
        checked("rados_blocklist_add", added.into())?;
        // Requests of this client now reach an OSD only after it knows of the fence.
        // SAFETY: the handle is connected.
        let waited = unsafe { (self.functions.rados_wait_for_latest_osdmap)(self.rados) };
        checked("rados_wait_for_latest_osdmap", waited.into()).map(drop)
    }

    /// The client's number in this cluster.
    pub fn id(&self) -> u64 {
        // SAFETY: the handle is connected.
        unsafe { (self.functions.rados_get_instance_id)(self.rados) }
    }
}

impl Drop for Client {
    fn drop(&mut self) {
        // SAFETY: images hold a reference to their client, so none is open.
        unsafe { (self.functions.rados_shutdown)(self.rados) }
    }
}
