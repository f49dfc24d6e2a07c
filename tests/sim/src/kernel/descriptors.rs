//! The descriptors of all processes, and epoll, which is always edge-triggered here.

use super::disk::InodeId;
use super::network::SocketId;
use super::{Errno, HostId, ProcessId};
use libc::c_int;
use std::collections::VecDeque;
use std::rc::Rc;

/// The number of the first descriptor. No real one is as high, so a call that passes the
/// simulation by fails with EBADF.
pub(crate) const FIRST: c_int = 1 << 30;

#[derive(Clone)]
pub(crate) struct OpenFile {
    /// Whose disk has it.
    pub(crate) host: HostId,
    pub(crate) inode: InodeId,
    pub(crate) path: Rc<str>,
    pub(crate) flags: c_int,
    pub(crate) position: u64,
}

pub(crate) enum Descriptor {
    File(OpenFile),
    Socket(SocketId),
    /// With the descriptors that have changed since it was asked.
    Epoll(VecDeque<c_int>),
    /// An eventfd. Each write makes it ready.
    Doorbell,
    /// The pipe for signals, on which nothing arrives.
    Silent,
}

struct Entry {
    owner: ProcessId,
    descriptor: Descriptor,
    /// The epoll instance that watches it, and what that reports.
    watch: Option<(c_int, u64)>,
}

/// Numbers are never used again.
#[derive(Default)]
pub(crate) struct Descriptors(Vec<Option<Entry>>);

impl Descriptors {
    pub(crate) fn next_number(&self) -> c_int {
        FIRST + self.0.len() as c_int
    }

    pub(crate) fn add(&mut self, owner: ProcessId, descriptor: Descriptor) -> c_int {
        let number = self.next_number();
        self.0.push(Some(Entry { owner, descriptor, watch: None }));
        number
    }

    fn entry(&mut self, number: c_int) -> Result<&mut Entry, Errno> {
        self.0.get_mut((number - FIRST) as usize).and_then(Option::as_mut).ok_or(libc::EBADF)
    }

    pub(crate) fn get(&mut self, number: c_int) -> Result<&mut Descriptor, Errno> {
        Ok(&mut self.entry(number)?.descriptor)
    }

    pub(crate) fn file(&mut self, number: c_int) -> Result<&mut OpenFile, Errno> {
        if let Descriptor::File(file) = self.get(number)? { Ok(file) } else { Err(libc::EINVAL) }
    }

    pub(crate) fn socket(&mut self, number: c_int) -> Result<SocketId, Errno> {
        if let Descriptor::Socket(id) = self.get(number)? { Ok(*id) } else { Err(libc::ENOTSOCK) }
    }

    pub(super) fn remove(&mut self, number: c_int) -> Option<Descriptor> {
        // `dup` of an epoll instance returns the same number, so it may still be in use.
        let is_closed = |entry: &mut Entry| !matches!(entry.descriptor, Descriptor::Epoll(_));
        Some(self.0.get_mut((number - FIRST) as usize)?.take_if(is_closed)?.descriptor)
    }

    /// The sockets of a process. Its other descriptors outlive it, because static variables, which
    /// all processes share, may name them.
    pub(super) fn sockets_of(&self, process: ProcessId) -> Vec<c_int> {
        let is_its = |entry: &Entry| {
            entry.owner == process && matches!(entry.descriptor, Descriptor::Socket(_))
        };
        let all = (FIRST..).zip(&self.0);
        all.filter(|(_, entry)| entry.as_ref().is_some_and(is_its)).map(|(at, _)| at).collect()
    }

    pub(crate) fn watch(
        &mut self,
        number: c_int,
        watch: Option<(c_int, u64)>,
    ) -> Result<(), Errno> {
        self.entry(number)?.watch = watch;
        Ok(())
    }

    /// Notes a change of a descriptor with the epoll instance that watches it, and returns that.
    pub(super) fn mark_ready(&mut self, number: c_int) -> Option<c_int> {
        let (epoll, _) = self.entry(number).ok()?.watch?;
        let Descriptor::Epoll(ready) = self.get(epoll).ok()? else { return None };
        if !ready.contains(&number) {
            ready.push_back(number);
        }
        Some(epoll)
    }

    /// Takes a descriptor that has changed, with what `epoll` reports for it.
    pub(crate) fn take_ready(&mut self, epoll: c_int) -> Option<(c_int, u64)> {
        loop {
            let Descriptor::Epoll(ready) = self.get(epoll).ok()? else { return None };
            let number = ready.pop_front()?;
            if let Some((_, token)) = self.entry(number).ok().and_then(|entry| entry.watch) {
                return Some((number, token));
            }
        }
    }
}
