//! The calls on the names of files. A simulated thread sees only simulated files. They have no
//! owners, modes or times.

use super::file_io::{cached_request, file_of, on_disk};
use super::is_simulated;
use crate::kernel::descriptors::{Descriptor, OpenFile};
use crate::kernel::disk::{CAPACITY, Disk, InodeId};
use crate::kernel::file::PAGE_BYTES;
use crate::kernel::{self, Errno, HostId, SHARED_DIR};
use libc::{AT_FDCWD, c_char, c_int, c_void, dirent64};
use std::ffi::CStr;

/// A path without `.` and doubled slashes, and the host whose disk has it.
struct Location {
    host: HostId,
    path: String,
}

impl Location {
    /// # Safety
    /// `path` must end with a zero byte.
    unsafe fn of(dir: c_int, path: *const c_char) -> Result<Self, Errno> {
        // SAFETY: the caller's promise.
        let path = unsafe { CStr::from_ptr(path) }.to_string_lossy();
        let mut whole =
            if dir == AT_FDCWD { String::new() } else { file_of(dir)?.path.to_string() };
        for name in path.split('/').filter(|name| !["", "."].contains(name)) {
            whole.extend(["/", name]);
        }

        let is_shared = whole.starts_with(SHARED_DIR);
        let host = if is_shared { HostId::DIRECTOR } else { kernel::with(|it| it.host_id()) };
        Ok(Self { host, path: whole })
    }

    fn change(
        &self,
        work: impl FnOnce(&mut Disk, &str) -> Result<(), Errno>,
    ) -> Result<c_int, Errno> {
        cached_request(self.host)?;
        on_disk(self.host, |disk| work(disk, &self.path)).map(|()| 0)
    }

    fn open(self, flags: c_int) -> Result<c_int, Errno> {
        let Self { host, path } = self;
        if flags & libc::O_CREAT != 0 {
            cached_request(host)?;
        }

        kernel::with(|kernel| {
            if path == kernel::UUID {
                kernel.install_random(host, &path);
            }
            let inode = kernel.disk(host).open(&path, flags)?;
            let file = OpenFile { host, inode, path: path.into(), flags, position: 0 };
            Ok(kernel.descriptors.add(kernel.scheduler.process(), Descriptor::File(file)))
        })
    }

    fn find(&self) -> Result<InodeId, Errno> {
        on_disk(self.host, |disk| disk.find(&self.path))
    }

    fn describe(&self, into: &mut libc::stat64) -> Result<c_int, Errno> {
        self.find().map(|inode| describe(self.host, inode, into))
    }
}

fn describe(host: HostId, inode: InodeId, into: &mut libc::stat64) -> c_int {
    let is_directory = inode == InodeId::DIRECTORY;
    // SAFETY: it has only numbers.
    *into = unsafe { std::mem::zeroed() };
    into.st_mode = if is_directory { libc::S_IFDIR | 0o700 } else { libc::S_IFREG | 0o600 };
    (into.st_dev, into.st_ino, into.st_nlink) = (host.0 as _, inode.0 as _, 1);
    on_disk(host, |disk| {
        into.st_size = disk.file(inode).length as _;
        into.st_blocks = (disk.file(inode).allocated_bytes() / 512) as _;
    });
    0
}

/// What `DIR` is here.
struct Listing {
    descriptor: c_int,
    names: Vec<(String, InodeId)>,
    current: dirent64,
}

impl Listing {
    fn of(descriptor: c_int) -> Result<*mut Self, Errno> {
        let dir = file_of(descriptor)?;
        let names = on_disk(dir.host, |disk| disk.list(&dir.path));
        // SAFETY: it has only numbers.
        let current = unsafe { std::mem::zeroed() };
        Ok(Box::into_raw(Box::new(Self { descriptor, names, current })))
    }

    fn next(&mut self) -> Result<*mut dirent64, Errno> {
        let (name, inode) = self.names.pop().ok_or(0)?;
        self.current.d_type = if inode == InodeId::DIRECTORY { libc::DT_DIR } else { libc::DT_REG };
        for (to, from) in self.current.d_name.iter_mut().zip(name.bytes().chain([0])) {
            *to = from as c_char;
        }
        Ok(&raw mut self.current)
    }
}

interpose!(
    fn open64(path: *const c_char, flags: c_int, mode: u32) -> c_int {
        Location::of(AT_FDCWD, path)?.open(flags)
    }

    fn open(path: *const c_char, flags: c_int, mode: u32) -> c_int {
        Location::of(AT_FDCWD, path)?.open(flags)
    }

    fn openat(dir: c_int, path: *const c_char, flags: c_int, mode: u32) -> c_int {
        Location::of(dir, path)?.open(flags)
    }

    fn openat64(dir: c_int, path: *const c_char, flags: c_int, mode: u32) -> c_int {
        Location::of(dir, path)?.open(flags)
    }

    fn mkdir(path: *const c_char, mode: u32) -> c_int {
        Location::of(AT_FDCWD, path)?.change(|disk, path| disk.link(path, InodeId::DIRECTORY))
    }

    fn rmdir(path: *const c_char) -> c_int {
        Location::of(AT_FDCWD, path)?.change(|disk, path| disk.remove(path, true))
    }

    fn unlink(path: *const c_char) -> c_int {
        Location::of(AT_FDCWD, path)?.change(|disk, path| disk.remove(path, false))
    }

    fn unlinkat(dir: c_int, path: *const c_char, flags: c_int) -> c_int {
        Location::of(dir, path)?.change(|disk, path| disk.remove(path, flags == libc::AT_REMOVEDIR))
    }

    fn rename(from: *const c_char, to: *const c_char) -> c_int {
        let to = Location::of(AT_FDCWD, to)?;
        Location::of(AT_FDCWD, from)?.change(|disk, from| disk.rename(from, &to.path))
    }

    fn linkat(
        dir: c_int,
        from: *const c_char,
        new_dir: c_int,
        to: *const c_char,
        flags: c_int,
    ) -> c_int {
        let to = Location::of(new_dir, to)?;
        Location::of(dir, from)?.change(|disk, from| disk.link(&to.path, disk.find(from)?))
    }

    fn chmod(path: *const c_char, mode: u32) -> c_int {
        Location::of(AT_FDCWD, path)?.find().map(|_| 0)
    }

    // Without statx, std takes the older calls.
    fn statx(dir: c_int, path: *const c_char, flags: c_int, mask: u32, into: *mut c_void) -> c_int {
        Err(libc::ENOSYS)
    }

    fn stat64(path: *const c_char, into: *mut libc::stat64) -> c_int {
        Location::of(AT_FDCWD, path)?.describe(&mut *into)
    }

    fn lstat64(path: *const c_char, into: *mut libc::stat64) -> c_int {
        Location::of(AT_FDCWD, path)?.describe(&mut *into)
    }

    fn fstatat64(dir: c_int, path: *const c_char, into: *mut libc::stat64, flags: c_int) -> c_int {
        Location::of(dir, path)?.describe(&mut *into)
    }

    #[when(is_simulated(fd))]
    fn fstat64(fd: c_int, into: *mut libc::stat64) -> c_int {
        file_of(fd).map(|file| describe(file.host, file.inode, &mut *into))
    }

    fn statvfs(path: *const c_char, into: *mut libc::statvfs) -> c_int {
        let location = Location::of(AT_FDCWD, path)?;
        location.find()?;
        let free = on_disk(location.host, |disk| disk.free_bytes()) / PAGE_BYTES;
        into.write_bytes(0, 1);
        ((*into).f_frsize, (*into).f_blocks) = (PAGE_BYTES, CAPACITY / PAGE_BYTES);
        ((*into).f_bfree, (*into).f_bavail) = (free, free);
        Ok(0)
    }

    fn readlink(path: *const c_char, into: *mut c_char, bytes: usize) -> isize {
        Location::of(AT_FDCWD, path)?.find().and(Err(libc::EINVAL))
    }

    fn realpath(path: *const c_char, into: *mut c_char) -> *mut c_char {
        let location = Location::of(AT_FDCWD, path)?;
        location.find()?;
        // std always asks for new memory.
        Ok(libc::strndup(location.path.as_ptr().cast(), location.path.len()))
    }

    fn opendir(path: *const c_char) -> *mut Listing {
        Listing::of(Location::of(AT_FDCWD, path)?.open(libc::O_DIRECTORY)?)
    }

    fn fdopendir(fd: c_int) -> *mut Listing {
        Listing::of(fd)
    }

    fn readdir64(listing: *mut Listing) -> *mut dirent64 {
        (*listing).next()
    }

    fn dirfd(listing: *mut Listing) -> c_int {
        Ok((*listing).descriptor)
    }

    fn closedir(listing: *mut Listing) -> c_int {
        Ok(libc::close(Box::from_raw(listing).descriptor))
    }
);
