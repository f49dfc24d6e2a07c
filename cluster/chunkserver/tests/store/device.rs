//! ext4 on a block device that records its writes and flushes. Needs root.
//!
//! The device is a loop device over the file of [`crate::fuse`]. The kernel removes it and all
//! mounts, however the test ends.

use crate::fuse;
use crate::recording::{Image, Recording};
use spline_harness::tool::Tool;
use std::ffi::CString;
use std::fs::File;
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;
use std::sync::{Arc, Mutex};
use tempfile::TempDir;

/// On a disk of this size slabs are as small as they can be, so there are several.
const BYTES: u64 = 512 << 20;

/// From `linux/loop.h` and `linux/fs.h`.
const LOOP_CTL_GET_FREE: libc::Ioctl = 0x4C82;
const LOOP_CONFIGURE: libc::Ioctl = 0x4C0A;
const LO_FLAGS_AUTOCLEAR: u32 = 4;
const BLKFLSBUF: libc::Ioctl = 0x1261;

/// Only the thread that made it sees its mounts, and the threads that this one starts later.
pub(crate) struct Device {
    file: File,
    path: String,
    dir: TempDir,
    recording: Arc<Mutex<Recording>>,
}

impl Device {
    /// Returns the device, and the image of an empty filesystem.
    pub(crate) fn new() -> (Self, Image) {
        assert!(
            rustix::process::geteuid().is_root(),
            "this test mounts filesystems: run it as root"
        );
        let recording = Arc::<Mutex<Recording>>::default();
        let (file, path) = attach(&fuse::open(BYTES, Arc::clone(&recording)));
        hide_mounts();
        // Few inodes and a short journal keep images small.
        let options = "-q -b 4096 -N 1024 -J size=4 -E nodiscard,lazy_itable_init=0".split(' ');
        Tool::new("mkfs.ext4").args(options).args([&path]).run().expect("formats");
        let empty = recording.lock().expect("test").latest.clone();
        (Self { file, path, dir: tempfile::tempdir().expect("tempdir"), recording }, empty)
    }

    /// Mounts `image`, runs `work` in it, and unmounts it. `work` must close all its files.
    pub(crate) fn run<T>(&self, image: Image, work: impl FnOnce(&Path) -> T) -> (T, Recording) {
        // SAFETY: the call takes no pointer, and the descriptor is open.
        check("forget the last image", unsafe { libc::ioctl(self.file.as_raw_fd(), BLKFLSBUF, 0) });
        *self.recording.lock().expect("test") = Recording::new(image);
        mount(&self.path, self.dir.path(), "ext4", 0, "");
        let result = work(self.dir.path());
        check("unmount", self.unmount(0));
        (result, std::mem::take(&mut self.recording.lock().expect("test")))
    }

    /// The current point of the recording.
    pub(crate) fn now(&self) -> usize {
        self.recording.lock().expect("test").end()
    }

    fn unmount(&self, flags: i32) -> i32 {
        let dir = CString::new(self.dir.path().as_os_str().as_bytes()).expect("has no zero");
        // SAFETY: the string ends with a zero and outlives the call.
        unsafe { libc::umount2(dir.as_ptr(), flags) }
    }
}

impl Drop for Device {
    fn drop(&mut self) {
        // After a panic it is still mounted, and the directory could not be removed.
        self.unmount(libc::MNT_DETACH);
    }
}

/// Returns a loop device over `backing`, which lasts until it is closed, and its path.
fn attach(backing: &File) -> (File, String) {
    let control =
        File::open("/dev/loop-control").expect("this test needs loop devices: modprobe loop");
    // `loop_config` in words. All is 0 but `fd` and `info.lo_flags`.
    let mut config = [0; 76];
    (config[0], config[15]) = (backing.as_raw_fd().cast_unsigned(), LO_FLAGS_AUTOCLEAR);
    loop {
        // SAFETY: the call takes no pointer, and the descriptor is open.
        let number = unsafe { libc::ioctl(control.as_raw_fd(), LOOP_CTL_GET_FREE) };
        check("find a loop device", number);
        let path = format!("/dev/loop{number}");
        let file = File::options().read(true).write(true).open(&path).expect("opens");
        // SAFETY: `config` has the size of the structure that the call reads.
        let done = unsafe { libc::ioctl(file.as_raw_fd(), LOOP_CONFIGURE, config.as_ptr()) };
        // Another process may have taken it meanwhile.
        if done == 0 || io::Error::last_os_error().kind() != io::ErrorKind::ResourceBusy {
            check("attach a loop device", done);
            return (file, path);
        }
    }
}

/// Gives this thread mounts of its own, which end with it.
pub(crate) fn hide_mounts() {
    // SAFETY: the call takes no pointer and closes no descriptor.
    check("unshare", unsafe { libc::unshare(libc::CLONE_NEWNS) });
    mount("", Path::new("/"), "", libc::MS_REC | libc::MS_SLAVE, "");
}

pub(crate) fn mount(source: &str, at: &Path, kind: &str, flags: libc::c_ulong, options: &str) {
    let texts = [source.as_bytes(), at.as_os_str().as_bytes(), kind.as_bytes(), options.as_bytes()];
    let [source, at, kind, options] = texts.map(|text| CString::new(text).expect("has no zero"));
    // SAFETY: all strings end with a zero and outlive the call.
    let done = unsafe {
        libc::mount(source.as_ptr(), at.as_ptr(), kind.as_ptr(), flags, options.as_ptr().cast())
    };
    check("mount", done);
}

/// Panics if a system call has failed.
pub(crate) fn check(what: &str, result: i32) {
    assert!(result >= 0, "{what}: {}", io::Error::last_os_error());
}
