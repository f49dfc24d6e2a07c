//! An open image: its properties, its lock, and requests to it.
#![allow(unsafe_code)]

mod extents;
mod notes;

use crate::client::Client;
use crate::ffi::{
    FEATURE_EXCLUSIVE_LOCK, Functions, Handle, LOCK_EXCLUSIVE, RawOption, RawWatcher, ZERO_THICK,
};
use crate::{Errno, RbdError, checked, errno_of, loader, text};
use libc::{c_char, c_int, c_void, iovec, size_t};
use rustix::event::{EventfdFlags, eventfd};
use spline_types::ByteRange;
use std::ffi::CStr;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};
use std::ptr;
use std::sync::Arc;

/// Longest text of an image's metadata that is read, bytes.
const METADATA_BYTES_MAX: usize = 4096;
/// Longest name or id of an image, bytes.
const NAME_BYTES_MAX: usize = 4096;
/// Most owners of a lock and watchers of an image that are listed. An exclusive lock has one owner,
/// and few programs watch an image.
const CLIENTS_MAX: usize = 256;
/// Most options of an image that are listed; Ceph 18 has 60.
const OPTIONS_MAX: usize = 512;

/// Where an image is.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub struct ImageName {
    /// The pool.
    pub pool: String,
    /// The namespace in the pool; may be empty.
    pub namespace: String,
    /// The image.
    pub image: String,
    /// A snapshot of it, which can only be read.
    pub snapshot: Option<String>,
}

/// The address of a client that owns an image's lock, as Ceph writes it.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub struct Owner(pub String);

/// A client that has an image open.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Watcher {
    /// Its address.
    pub address: String,
    /// Its number, see [`Client::id`].
    pub client: u64,
}

/// What a request without data does.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Op {
    /// Waits until answered writes are durable.
    Flush,
    /// Makes a range read as zeros. Unlike a discard of Ceph, this does not leave out small parts.
    WriteZeroes {
        /// Keep the space instead of giving it back.
        allocated: bool,
    },
}

/// Called with the result when a request has ended: the number of bytes for a read, otherwise 0.
type Done = Box<dyn FnOnce(Result<u64, Errno>) + Send>;

/// An open image.
pub struct Image {
    functions: &'static Functions,
    image: Handle,
    io: Handle,
    /// Raised when size, name or snapshots may have changed.
    changed: OwnedFd,
    watch: Option<u64>,
    /// Keeps the connection open.
    _client: Arc<Client>,
}

// SAFETY: librbd accepts calls for one image from any thread, and from several at the same time.
unsafe impl Send for Image {}
// SAFETY: as above.
unsafe impl Sync for Image {}

/// The handle of a pool, until an image owns it.
struct Io(&'static Functions, Handle);

impl Io {
    fn of(client: &Client, name: &ImageName) -> Result<Self, RbdError> {
        let functions = client.functions;
        let (pool, namespace) = (text(&name.pool)?, text(&name.namespace)?);

        let mut io = ptr::null_mut();
        // SAFETY: the client is connected, and the call writes the handle.
        let created =
            unsafe { (functions.rados_ioctx_create)(client.rados, pool.as_ptr(), &raw mut io) };
        checked("rados_ioctx_create", created.into())?;
        // SAFETY: nobody else uses the handle yet.
        unsafe { (functions.rados_ioctx_set_namespace)(io, namespace.as_ptr()) };
        Ok(Self(functions, io))
    }
}

impl Drop for Io {
    fn drop(&mut self) {
        // SAFETY: nothing is open through it.
        unsafe { (self.0.rados_ioctx_destroy)(self.1) }
    }
}

impl Image {
    /// Creates an image with the defaults of Ceph's configuration.
    ///
    /// # Errors
    /// `EXIST` if there is one; otherwise as [`open`](Self::open).
    pub fn create(client: &Client, name: &ImageName, bytes: u64) -> Result<(), RbdError> {
        let (io, image) = (Io::of(client, name)?, text(&name.image)?);
        let mut order = 0;
        // SAFETY: the text outlives the call, which writes the order. 0 means the default.
        let created = unsafe { (io.0.rbd_create)(io.1, image.as_ptr(), bytes, &raw mut order) };
        checked("rbd_create", created.into()).map(drop)
    }

    /// Opens an image or a snapshot. With `read_only`, no right to write is needed, but changes of
    /// the image are not noticed.
    ///
    /// # Errors
    /// `NOENT` if there is no such pool, image or snapshot, `PERM` or `ACCESS` if the user may not
    /// open it.
    pub fn open(client: Arc<Client>, name: &ImageName, read_only: bool) -> Result<Self, RbdError> {
        let functions = client.functions;
        let image = text(&name.image)?;
        let snapshot = name.snapshot.as_deref().map(text).transpose()?;

        let changed = eventfd(0, EventfdFlags::NONBLOCK | EventfdFlags::CLOEXEC);
        let changed = changed.map_err(|errno| RbdError::Call { call: "eventfd", errno })?;

        let io = Io::of(&client, name)?;
        let snapshot = snapshot.as_ref().map_or(ptr::null(), |name| name.as_ptr());
        let mut handle = ptr::null_mut();
        let (call, open) = if read_only {
            ("rbd_open_read_only", functions.rbd_open_read_only)
        } else {
            ("rbd_open", functions.rbd_open)
        };
        // SAFETY: the texts outlive the call, which writes the handle. A null snapshot means the
        // image itself.
        checked(call, unsafe { open(io.1, image.as_ptr(), &raw mut handle, snapshot) }.into())?;
        let io = std::mem::ManuallyDrop::new(io).1;

        // From here on the image is closed if something fails.
        let mut image =
            Self { functions, image: handle, io, changed, watch: None, _client: client };
        if !read_only {
            image.watch()?;
        }
        Ok(image)
    }

    fn watch(&mut self) -> Result<(), RbdError> {
        let mut number = 0;
        let argument = ptr::without_provenance_mut::<c_void>(self.changed.as_raw_fd() as usize);
        // SAFETY: `tell` only uses the descriptor, which stays open until the image is no longer
        // watched.
        let watched = unsafe {
            (self.functions.rbd_update_watch)(self.image, &raw mut number, tell, argument)
        };
        checked("rbd_update_watch", watched.into())?;
        self.watch = Some(number);
        Ok(())
    }

    /// Bytes.
    ///
    /// # Errors
    /// If the image's properties can not be read.
    pub fn size(&self) -> Result<u64, RbdError> {
        let mut size = 0;
        // SAFETY: writes the number.
        let got = unsafe { (self.functions.rbd_get_size)(self.image, &raw mut size) };
        checked("rbd_get_size", got.into()).map(|_| size)
    }

    /// Whether it has the feature `exclusive-lock`.
    ///
    /// # Errors
    /// If the image's properties can not be read.
    pub fn has_lock(&self) -> Result<bool, RbdError> {
        let mut features = 0;
        // SAFETY: writes the number.
        let got = unsafe { (self.functions.rbd_get_features)(self.image, &raw mut features) };
        checked("rbd_get_features", got.into()).map(|_| features & FEATURE_EXCLUSIVE_LOCK != 0)
    }

    /// The pool's number, and the image's id in the pool. Another image never gets the same.
    ///
    /// # Errors
    /// If the image's properties can not be read.
    pub fn id(&self) -> Result<(i64, String), RbdError> {
        let mut id = [0; NAME_BYTES_MAX];
        // SAFETY: writes at most so many bytes.
        let got =
            unsafe { (self.functions.rbd_get_id)(self.image, id.as_mut_ptr().cast(), id.len()) };
        checked("rbd_get_id", got.into())?;
        // SAFETY: the handle is open.
        let pool = unsafe { (self.functions.rados_ioctx_get_id)(self.io) };
        Ok((pool, until_zero(&id)))
    }

    /// The current name, without pool and namespace.
    ///
    /// # Errors
    /// If the image's properties can not be read.
    pub fn name(&self) -> Result<String, RbdError> {
        let mut name = [0; NAME_BYTES_MAX];
        let mut length = name.len();
        // SAFETY: writes at most so many bytes.
        let got = unsafe {
            (self.functions.rbd_get_name)(self.image, name.as_mut_ptr().cast(), &raw mut length)
        };
        checked("rbd_get_name", got.into()).map(|_| until_zero(&name))
    }

    /// Takes the lock, and keeps it until [`unlock`](Self::unlock). The lock of a client that has
    /// died is taken from it.
    ///
    /// # Errors
    /// `ROFS` if a living client has it and does not let go.
    pub fn lock(&self) -> Result<(), RbdError> {
        // SAFETY: the image is open.
        let taken = unsafe { (self.functions.rbd_lock_acquire)(self.image, LOCK_EXCLUSIVE) };
        checked("rbd_lock_acquire", taken.into()).map(drop)
    }

    /// Gives the lock back, after running writes have ended.
    ///
    /// # Errors
    /// If it was lost before.
    pub fn unlock(&self) -> Result<(), RbdError> {
        // SAFETY: the image is open.
        checked("rbd_lock_release", unsafe { (self.functions.rbd_lock_release)(self.image) }.into())
            .map(drop)
    }

    /// The client that has the lock.
    ///
    /// # Errors
    /// If the cluster can not tell.
    pub fn owner(&self) -> Result<Option<Owner>, RbdError> {
        let mut owners: [*mut c_char; CLIENTS_MAX] = [ptr::null_mut(); CLIENTS_MAX];
        let (mut mode, mut count) = (0, owners.len());
        // SAFETY: writes at most `count` pointers to texts, and their number.
        let got = unsafe {
            (self.functions.rbd_lock_get_owners)(
                self.image,
                &raw mut mode,
                owners.as_mut_ptr(),
                &raw mut count,
            )
        };
        match checked("rbd_lock_get_owners", got.into()) {
            Err(RbdError::Call { errno: Errno::NOENT, .. }) => return Ok(None),
            Err(error) => return Err(error),
            Ok(_) => {}
        }
        // SAFETY: so many texts were written, which end with a zero.
        let owner = (count > 0)
            .then(|| unsafe { CStr::from_ptr(owners[0]) }.to_string_lossy().into_owned());
        // SAFETY: they came from the call above.
        unsafe { (self.functions.rbd_lock_get_owners_cleanup)(owners.as_mut_ptr(), count) };
        Ok(owner.map(Owner))
    }

    /// Takes the lock away from a client. The cluster executes nothing more for that client,
    /// neither for this image nor for others, and not even what is already on its way.
    ///
    /// # Errors
    /// `NOENT` if the client does not have the lock any more, `BUSY` if it is this one.
    pub fn break_lock(&self, owner: &Owner) -> Result<(), RbdError> {
        let address = text(&owner.0)?;
        // SAFETY: the text outlives the call.
        let broken = unsafe {
            (self.functions.rbd_lock_break)(self.image, LOCK_EXCLUSIVE, address.as_ptr())
        };
        checked("rbd_lock_break", broken.into()).map(drop)
    }

    /// The clients that have the image open. A client that died stays listed for half a minute.
    ///
    /// # Errors
    /// If the cluster can not tell.
    pub fn watchers(&self) -> Result<Vec<Watcher>, RbdError> {
        let mut watchers =
            [RawWatcher { address: ptr::null_mut(), client: 0, cookie: 0 }; CLIENTS_MAX];
        let mut count = watchers.len();
        // SAFETY: writes at most `count` watchers, and their number.
        let got = unsafe {
            (self.functions.rbd_watchers_list)(self.image, watchers.as_mut_ptr(), &raw mut count)
        };
        checked("rbd_watchers_list", got.into())?;
        let watcher = |raw: &RawWatcher| Watcher {
            // SAFETY: a text that ends with a zero.
            address: unsafe { CStr::from_ptr(raw.address) }.to_string_lossy().into_owned(),
            client: raw.client.cast_unsigned(),
        };
        let list = watchers[..count].iter().map(watcher).collect();
        // SAFETY: they came from the call above.
        unsafe { (self.functions.rbd_watchers_list_cleanup)(watchers.as_mut_ptr(), count) };
        Ok(list)
    }

    /// Whether a cache of the library may hold answered writes until the next flush. Pools and
    /// images can have options of their own.
    ///
    /// # Errors
    /// If the image's options can not be read.
    pub fn is_cached(&self) -> Result<bool, RbdError> {
        let mut options =
            [RawOption { name: ptr::null_mut(), value: ptr::null_mut(), source: 0 }; OPTIONS_MAX];
        let mut count = OPTIONS_MAX as c_int;
        // SAFETY: writes at most `count` options, and their number.
        let got = unsafe {
            (self.functions.rbd_config_image_list)(self.image, options.as_mut_ptr(), &raw mut count)
        };
        checked("rbd_config_image_list", got.into())?;
        let list = &options[..usize::try_from(count).unwrap_or(0)];
        // SAFETY: names and values are texts that end with a zero.
        let is_on = |option: &RawOption| unsafe {
            CStr::from_ptr(option.name) == c"rbd_cache" && !is_false(CStr::from_ptr(option.value))
        };
        let is_cached = list.iter().any(is_on);
        // SAFETY: they came from the call above.
        unsafe { (self.functions.rbd_config_image_list_cleanup)(options.as_mut_ptr(), count) };
        Ok(is_cached)
    }

    /// A text that was stored with the image.
    ///
    /// # Errors
    /// If it can not be read, or is too long.
    pub fn metadata(&self, key: &str) -> Result<Option<String>, RbdError> {
        let key = text(key)?;
        let mut value = [0; METADATA_BYTES_MAX];
        let mut length = value.len();
        // SAFETY: writes at most `length` bytes.
        let got = unsafe {
            (self.functions.rbd_metadata_get)(
                self.image,
                key.as_ptr(),
                value.as_mut_ptr().cast(),
                &raw mut length,
            )
        };
        match checked("rbd_metadata_get", got.into()) {
            Ok(_) => Ok(Some(until_zero(&value))),
            Err(RbdError::Call { errno: Errno::NOENT, .. }) => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Stores a text with the image. Without the lock, the library takes it for a moment.
    ///
    /// # Errors
    /// If another client has the lock.
    pub fn set_metadata(&self, key: &str, value: &str) -> Result<(), RbdError> {
        let (key, value) = (text(key)?, text(value)?);
        // SAFETY: the texts outlive the call.
        let set =
            unsafe { (self.functions.rbd_metadata_set)(self.image, key.as_ptr(), value.as_ptr()) };
        checked("rbd_metadata_set", set.into()).map(drop)
    }

    /// Starts to read from byte `from` on, as much as `memory` holds. `done` is called on a thread
    /// of the library, where it must not block, and gets the memory back. Does not wait for the
    /// cluster.
    pub fn read<M: AsMut<[u8]> + Send + 'static>(
        &self,
        from: u64,
        memory: M,
        done: impl FnOnce(Result<u64, Errno>, M) + Send + 'static,
    ) {
        // On the heap, so that it does not move.
        let mut memory = Box::new(memory);
        let bytes = (*memory).as_mut();
        let piece = iovec { iov_base: bytes.as_mut_ptr().cast(), iov_len: bytes.len() };
        let done = Box::new(move |result| done(result, *memory));
        // SAFETY: `done` owns the memory, and does not touch it before it is called. The library
        // copies the list of pieces.
        self.start(done, |functions, image, completion| unsafe {
            (functions.rbd_aio_readv)(image, &raw const piece, 1, from, completion)
        });
    }

    /// Starts to write `bytes` from byte `from` on. As [`read`](Self::read).
    pub fn write<B: AsRef<[u8]> + Send + 'static>(
        &self,
        from: u64,
        bytes: B,
        done: impl FnOnce(Result<u64, Errno>) + Send + 'static,
    ) {
        let bytes = Box::new(bytes);
        let content = (*bytes).as_ref();
        // The library does not write to the memory of a write.
        let piece = iovec { iov_base: content.as_ptr().cast_mut().cast(), iov_len: content.len() };
        let done = Box::new(move |result| {
            drop(bytes);
            done(result);
        });
        // SAFETY: as in `read`.
        self.start(done, |functions, image, completion| unsafe {
            (functions.rbd_aio_writev)(image, &raw const piece, 1, from, completion)
        });
    }

    /// Starts a request without data. As [`read`](Self::read).
    pub fn request(
        &self,
        op: Op,
        range: ByteRange,
        done: impl FnOnce(Result<u64, Errno>) + Send + 'static,
    ) {
        let (from, length) = (range.offset(), range.length());
        // SAFETY: no memory is involved.
        self.start(Box::new(done), |functions, image, completion| unsafe {
            match op {
                Op::Flush => (functions.rbd_aio_flush)(image, completion),
                Op::WriteZeroes { allocated } => {
                    let flags = if allocated { ZERO_THICK } else { 0 };
                    (functions.rbd_aio_write_zeroes)(
                        image,
                        from,
                        length as size_t,
                        completion,
                        flags,
                        0,
                    )
                }
            }
        });
    }

    /// Makes a completion for `done` and starts a request with it.
    fn start(&self, done: Done, submit: impl FnOnce(&Functions, Handle, Handle) -> c_int) {
        let functions = self.functions;
        let mut completion = ptr::null_mut();
        let argument = Box::into_raw(Box::new(done));
        // SAFETY: `ended` gets the argument, once.
        let created = unsafe {
            (functions.rbd_aio_create_completion)(argument.cast(), ended, &raw mut completion)
        };
        let result = match created {
            0.. => submit(functions, self.image, completion),
            failed => failed,
        };
        if result < 0 {
            // SAFETY: the library does not use them after an error.
            let done = unsafe {
                if created >= 0 {
                    (functions.rbd_aio_release)(completion);
                }
                Box::from_raw(argument)
            };
            (*done)(Err(errno_of(result.into())));
        }
    }

    /// A counter (eventfd) that is raised when the image's size, name or snapshots may have
    /// changed, and when it is closed.
    pub fn changed(&self) -> BorrowedFd<'_> {
        self.changed.as_fd()
    }
}

impl Drop for Image {
    /// Waits for running requests, and gives the lock back.
    fn drop(&mut self) {
        // SAFETY: each is called once, and nothing uses the image afterwards.
        unsafe {
            if let Some(watch) = self.watch {
                (self.functions.rbd_update_unwatch)(self.image, watch);
            }
            (self.functions.rbd_close)(self.image);
            (self.functions.rados_ioctx_destroy)(self.io);
        }
        // Whoever waits for it learns that the image is gone.
        tell_event(self.changed.as_fd());
    }
}

/// Ceph lists an option as it was typed, and takes `True` or `1` for true. What is not certainly
/// false counts as true, because a needless flush loses nothing.
fn is_false(value: &CStr) -> bool {
    value.to_bytes().eq_ignore_ascii_case(b"false") || value == c"0"
}

fn until_zero(bytes: &[u8]) -> String {
    let end = bytes.iter().position(|byte| *byte == 0).unwrap_or(bytes.len());
    String::from_utf8_lossy(&bytes[..end]).into_owned()
}

/// Ends a request. Runs on a thread of the library.
unsafe extern "C" fn ended(completion: Handle, argument: *mut c_void) {
    // Loaded, because there is a request.
    let Ok(functions) = loader::functions() else { return };
    // SAFETY: the library calls this once for each completion that it has accepted, with the
    // argument from `start`.
    let (done, result) = unsafe {
        let result = (functions.rbd_aio_get_return_value)(completion) as i64;
        (functions.rbd_aio_release)(completion);
        (Box::from_raw(argument.cast::<Done>()), result)
    };
    (*done)(u64::try_from(result).map_err(|_| errno_of(result)));
}

/// Runs on a thread of the library.
unsafe extern "C" fn tell(argument: *mut c_void) {
    // SAFETY: the descriptor is open as long as the image is watched.
    tell_event(unsafe { BorrowedFd::borrow_raw(argument.addr() as c_int) });
}

fn tell_event(event: BorrowedFd<'_>) {
    // Fails only if nobody has read the counter for 2^64 changes.
    let _ = rustix::io::write(event, &1u64.to_ne_bytes());
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_cache_is_off_only_if_its_option_says_false() {
        assert_eq!([c"false", c"False", c"FALSE", c"0"].map(is_false), [true; 4]);
        assert_eq!([c"true", c"True", c"1", c"2", c"yes"].map(is_false), [false; 5]);
    }
}
