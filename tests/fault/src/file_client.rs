//! The client of a mount in this process, for which the caller plays the kernel. It needs no root,
//! and one thread can have many calls under way.

use crate::eventually;
use crate::workload::RECOVERY_LIMIT;
use anyhow::{Context as _, anyhow, bail};
use spline_fileclient::{
    Call, Caller, Event, HandleId, Invalidation, Kernel, Locator, MEMORY_BYTES, Reply, Settings,
};
use spline_files::{Create, Errno, FileType, IfExists, Ino, Link, Mode, Name, User};
use std::io;
use std::net::SocketAddr;
use std::sync::atomic::AtomicU64;
use std::sync::{Arc, mpsc};
use std::task::{Context, Poll};
use std::thread::JoinHandle;
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel};

/// A mounted file system.
#[derive(Debug)]
pub struct FileClient {
    events: UnboundedSender<Event>,
    replies: mpsc::Receiver<Result<Reply, Errno>>,
    last_id: u64,
    thread: JoinHandle<anyhow::Result<()>>,
}

impl FileClient {
    /// Mounts a file system.
    ///
    /// # Errors
    /// Why the metadata server refuses that.
    pub fn mount(mds: SocketAddr, name: &str) -> anyhow::Result<Self> {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        let locator = runtime.block_on(Locator::find(vec![mds.to_string()], name))?;

        let ((events, receiver), (sender, replies)) = (unbounded_channel(), mpsc::channel());
        let kernel = ChannelKernel { events: receiver, replies: sender, invalidations: 0 };
        let words = 0..MEMORY_BYTES / size_of::<u64>();
        let memory = Arc::new(Vec::from_iter(words.map(|_| AtomicU64::new(0))));
        let (host, path) = ("test".into(), name.into());
        let settings = Settings { host, path, user: User::default(), is_read_only: false };
        let thread = std::thread::spawn(move || {
            runtime.block_on(spline_fileclient::run(kernel, memory, locator, None, settings))?;
            Ok(())
        });
        Ok(Self { events, replies, last_id: 0, thread })
    }

    /// Begins a call.
    ///
    /// # Errors
    /// If the client has ended.
    pub fn send(&mut self, call: Call) -> anyhow::Result<()> {
        self.last_id += 1;
        let caller = Caller { id: self.last_id, opcode: 0, argument: 0 };
        self.events.send(Event::Call(caller, call)).context("the client has ended")
    }

    /// Waits for the reply to any call.
    ///
    /// # Errors
    /// If none comes, or the call has failed.
    pub fn receive(&self) -> anyhow::Result<Reply> {
        let reply = self.replies.recv_timeout(RECOVERY_LIMIT).context("no reply")?;
        reply.map_err(|errno| anyhow!("a call has failed: {errno:?}"))
    }

    /// Makes a call while no other is under way.
    ///
    /// # Errors
    /// As [`Self::receive`].
    pub fn call(&mut self, call: Call) -> anyhow::Result<Reply> {
        self.send(call)?;
        self.receive()
    }

    /// As [`Self::call`], but `None` if the call is refused for want of space.
    ///
    /// # Errors
    /// As [`Self::receive`].
    pub fn call_if_room(&mut self, call: Call) -> anyhow::Result<Option<Reply>> {
        self.send(call)?;
        match self.replies.recv_timeout(RECOVERY_LIMIT).context("no reply")? {
            Ok(reply) => Ok(Some(reply)),
            Err(Errno::NoSpace) => Ok(None),
            Err(errno) => bail!("a call has failed: {errno:?}"),
        }
    }

    /// Makes a call that creates an inode.
    ///
    /// # Errors
    /// As [`Self::receive`].
    pub fn create(&mut self, call: Call) -> anyhow::Result<Ino> {
        match self.call(call)? {
            Reply::Found(found) => Ok(found.attributes.ino),
            reply => bail!("unexpected reply: {reply:?}"),
        }
    }

    /// The handle that the last call has opened.
    pub fn last_handle(&self) -> HandleId {
        HandleId(self.last_id)
    }

    /// Unmounts, and waits until the client has ended.
    ///
    /// # Errors
    /// If it fails, or does not end.
    pub fn unmount(self) -> anyhow::Result<()> {
        let Self { events, thread, .. } = self;
        drop(events);
        eventually("the client to end", || Ok(thread.is_finished()))?;
        thread.join().ok().context("the client has panicked")?
    }
}

/// A new inode that belongs to root.
///
/// # Panics
/// If the name is not valid.
pub fn new_inode(directory: Ino, name: &str, file_type: FileType) -> Create {
    Create {
        link: Link { directory, name: Name::new(name.to_owned().into()).expect("a valid name") },
        mode: Mode::new(file_type, 0o755),
        umask: 0,
        user: User::default(),
        device: 0,
        target: Default::default(),
        if_exists: IfExists::Fail,
    }
}

/// A kernel without caches.
struct ChannelKernel {
    events: UnboundedReceiver<Event>,
    replies: mpsc::Sender<Result<Reply, Errno>>,
    invalidations: usize,
}

impl Kernel for ChannelKernel {
    fn poll(&mut self, cx: &mut Context<'_>, has_room: bool) -> Poll<io::Result<Event>> {
        if self.invalidations > 0 {
            self.invalidations -= 1;
            return Poll::Ready(Ok(Event::Invalidated));
        }
        if !has_room {
            return Poll::Pending;
        }
        self.events.poll_recv(cx).map(|event| Ok(event.unwrap_or(Event::Unmounted)))
    }

    fn acknowledge(&mut self) {}

    fn unacknowledged(&self) -> Option<u64> {
        None
    }

    fn reply(&mut self, _: Caller, reply: Result<Reply, Errno>) {
        let _ = self.replies.send(reply);
    }

    fn invalidate_attributes(&mut self, _: Ino) {}

    fn invalidate(&mut self, _: Invalidation) {
        self.invalidations += 1;
    }
}
