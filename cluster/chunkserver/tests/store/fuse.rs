//! A FUSE filesystem of a single file, whose writes and syncs go to a [`Recording`].
//!
//! The messages are those of `linux/fuse.h`, version 7.31.

use crate::device::{check, hide_mounts, mount};
use crate::recording::Recording;
use bytes::{Buf, BufMut, Bytes};
use std::fs::File;
use std::io::{Read, Write};
use std::os::fd::AsRawFd;
use std::sync::{Arc, Mutex, mpsc};

const GETATTR: u32 = 3;
const OPEN: u32 = 14;
const READ: u32 = 15;
const WRITE: u32 = 16;
const RELEASE: u32 = 18;
const FSYNC: u32 = 20;
const INIT: u32 = 26;
const INTERRUPT: u32 = 36;

/// Bytes of `fuse_in_header`, `fuse_write_in` and `fuse_out_header`.
const IN_HEADER: usize = 40;
const WRITE_IN: usize = 40;
const OUT_HEADER: usize = 16;
const WRITE_MAX: usize = 128 << 10;
/// No page cache may lie between the file's user and the recording.
const FOPEN_DIRECT_IO: u32 = 1;
const MODE: u32 = libc::S_IFREG | 0o600;

/// Opens a file of `bytes`. A thread serves it until it is closed.
pub(crate) fn open(bytes: u64, recording: Arc<Mutex<Recording>>) -> File {
    let point = tempfile::NamedTempFile::new().expect("a mount point");
    let path = point.path().to_owned();
    let (tell, told) = mpsc::channel();
    std::thread::spawn(move || {
        // The connection must end with this thread. If the process is killed, other threads would
        // otherwise wait for their disk for ever, and keep the connection open.
        // SAFETY: only this thread's copies of the descriptors are closed, and it uses none of
        // them.
        check("close_range", unsafe {
            libc::close_range(3, u32::MAX, libc::CLOSE_RANGE_UNSHARE.cast_signed())
        });
        hide_mounts();
        let kernel = File::options().read(true).write(true).open("/dev/fuse");
        let kernel = kernel.expect("this test needs FUSE: modprobe fuse");
        let options = format!("fd={},rootmode={MODE:o},user_id=0,group_id=0", kernel.as_raw_fd());
        mount("recording", &path, "fuse", 0, &options);
        let thread = rustix::thread::gettid().as_raw_nonzero();
        tell.send(format!("/proc/self/task/{thread}/root{}", path.display()))
            .expect("is waited for");
        serve(kernel, bytes, &recording);
    });
    File::options().read(true).write(true).open(told.recv().expect("is mounted")).expect("opens")
}

fn serve(mut kernel: File, bytes: u64, recording: &Mutex<Recording>) {
    let (mut request, mut reply) = (vec![0; 2 * WRITE_MAX], Vec::new());
    loop {
        let length = match kernel.read(&mut request) {
            // The file was closed, and the filesystem has ended before it could say so.
            Err(error)
                if matches!(error.raw_os_error(), Some(libc::ENODEV | libc::ECONNABORTED)) =>
            {
                return;
            }
            length => length.expect("a request"),
        };
        let mut header = &request[4..];
        let (opcode, unique) = (header.get_u32_ne(), header.get_u64_ne());
        match opcode {
            RELEASE => return,
            INTERRUPT => continue,
            _ => reply.resize(OUT_HEADER, 0),
        }
        let body = &request[IN_HEADER..length];
        let error = answer(opcode, body, bytes, &mut recording.lock().expect("test"), &mut reply);
        let length = reply.len() as u32;
        let mut header = &mut reply[..];
        header.put_u32_ne(length);
        header.put_i32_ne(-error);
        header.put_u64_ne(unique);
        kernel.write_all(&reply).expect("replies");
    }
}

/// Appends the body of the reply to `out`. Returns the number of the error, or 0.
fn answer(
    opcode: u32,
    body: &[u8],
    bytes: u64,
    recording: &mut Recording,
    out: &mut Vec<u8>,
) -> i32 {
    let put =
        |out: &mut Vec<u8>, words: &[u32]| words.iter().for_each(|word| out.put_u32_ne(*word));
    let offset = || (&body[8..]).get_u64_ne() as usize;
    let size = || (&body[16..]).get_u32_ne();
    match opcode {
        // Major, minor, readahead, flags, limits of the background, largest write.
        INIT => put(out, &[7, 31, 0, 0, 0, WRITE_MAX as u32]),
        GETATTR => {
            // Seconds and nanoseconds for which this is valid, inode, size, blocks, three times.
            [3600, 0, 1, bytes, 0, 0, 0, 0].into_iter().for_each(|word| out.put_u64_ne(word));
            // Their nanoseconds, mode, links, user, group, device, block size, flags.
            put(out, &[0, 0, 0, MODE, 1, 0, 0, 0, 0, 0]);
        }
        OPEN => put(out, &[0, 0, FOPEN_DIRECT_IO, 0]),
        READ => recording.latest.read(offset(), size() as usize, out),
        WRITE => {
            recording.write(offset(), Bytes::copy_from_slice(&body[WRITE_IN..]));
            put(out, &[size(), 0]);
        }
        FSYNC => recording.flush(),
        _ => return libc::ENOSYS,
    }
    0
}
