//! Reads the fields of a request in their order. A field that is missing gives `EINVAL`.

use bytes::Bytes;
use spline_files::{Errno, Ino, Link, Name, User};
use std::ffi::CStr;

/// `fuse_in_header`.
#[derive(Clone, Copy)]
pub(super) struct Header {
    pub(super) opcode: u32,
    pub(super) id: u64,
    pub(super) ino: Ino,
    pub(super) user: User,
    /// 0 if it lies outside the mount's namespace of processes.
    pub(super) thread: u32,
}

/// The rest of a request.
pub(super) struct Fields<'a>(pub(super) &'a [u8]);

impl Fields<'_> {
    pub(super) fn header(&mut self) -> Result<Header, Errno> {
        let [_length, opcode] = self.u32s()?;
        let [id, node] = self.u64s()?;
        let [uid, gid, thread, _padding] = self.u32s()?;
        Ok(Header { opcode, id, ino: Ino(node), user: User { uid, gid }, thread })
    }

    pub(super) fn u32s<const N: usize>(&mut self) -> Result<[u32; N], Errno> {
        Ok(self.numbers()?.map(u32::from_ne_bytes))
    }

    pub(super) fn u64s<const N: usize>(&mut self) -> Result<[u64; N], Errno> {
        Ok(self.numbers()?.map(u64::from_ne_bytes))
    }

    fn numbers<const WIDTH: usize, const N: usize>(&mut self) -> Result<[[u8; WIDTH]; N], Errno> {
        let numbers = *self.0.as_chunks().0.first_chunk().ok_or(Errno::Invalid)?;
        self.0 = &self.0[N * WIDTH..];
        Ok(numbers)
    }

    pub(super) fn bytes(&mut self, length: u32) -> Result<Bytes, Errno> {
        self.0.split_off(..length as usize).map(Bytes::copy_from_slice).ok_or(Errno::Invalid)
    }

    /// The bytes before the next zero.
    pub(super) fn string(&mut self) -> Result<Bytes, Errno> {
        let string = CStr::from_bytes_until_nul(self.0).map_err(|_| Errno::Invalid)?.to_bytes();
        self.0 = &self.0[string.len() + 1..];
        Ok(Bytes::copy_from_slice(string))
    }

    pub(super) fn link(&mut self, directory: Ino) -> Result<Link, Errno> {
        Ok(Link { directory, name: Name::new(self.string()?)? })
    }
}
