//! The kernel's side of one mount: its unanswered calls, and its cache of names and attributes.
//! Both outlive a client. Must not know what programs expect.

use crate::kernel::{self, HostId};
use spline_fileclient::{Call, Caller, Event, Invalidation, Reply};
use spline_files::{Change, Create, Errno, Link, Query, Subject, Write};
use std::collections::{BTreeMap, HashMap, VecDeque};
use std::task::{Poll, Waker};
use std::time::Duration;
use tokio::sync::oneshot;

type Outcome = Result<Reply, Errno>;

struct Pending {
    call: Call,
    /// An invalidation has come meanwhile, so its reply is not cached.
    is_overtaken: bool,
    outcome: oneshot::Sender<Outcome>,
}

struct Cached {
    reply: Reply,
    until: Duration,
}

pub(super) struct Fuse {
    host: HostId,
    last_id: u64,
    unread: VecDeque<Event>,
    /// The call that a client has read, and not acknowledged.
    inbox: Option<Event>,
    pending: BTreeMap<u64, Pending>,
    cache: HashMap<Subject, Cached>,
    /// Those whose end the client has yet to hear of.
    invalidations: VecDeque<Invalidation>,
    /// `Stop` or `Unmounted`.
    end: Option<Event>,
    /// Each later client learns that too.
    is_unmounted: bool,
    client: Waker,
}

/// What a call looks up.
fn queried(call: &Call) -> Option<Subject> {
    match call {
        Call::Query { query: Query::Lookup(link), .. } => Some(Subject::Name(link.clone())),
        Call::Query { query: Query::Attributes(ino), .. } => Some(Subject::Inode(*ino)),
        _ => None,
    }
}

/// What Linux itself drops from its cache after a call.
fn changed(call: &Call) -> Vec<Subject> {
    let name = |link: &Link| vec![Subject::Name(link.clone()), Subject::Inode(link.directory)];
    match call {
        Call::CreateAndOpen(create) => name(&create.link),
        Call::Write { write: Write { ino, .. }, .. } => vec![Subject::Inode(*ino)],
        Call::Change { change, .. } => match change {
            Change::Create(Create { link, .. })
            | Change::Link { link, .. }
            | Change::Unlink(link)
            | Change::RemoveDirectory(link) => name(link),
            Change::Rename { from, to, .. } => [name(from), name(to)].concat(),
            Change::SetAttributes { ino, .. } => vec![Subject::Inode(*ino)],
            _ => Vec::new(),
        },
        _ => Vec::new(),
    }
}

impl Fuse {
    pub(super) fn new(host: HostId) -> Self {
        Self {
            host,
            last_id: 0,
            unread: VecDeque::new(),
            inbox: None,
            pending: BTreeMap::new(),
            cache: HashMap::new(),
            invalidations: VecDeque::new(),
            end: None,
            is_unmounted: false,
            client: Waker::noop().clone(),
        }
    }

    fn now(&self) -> Duration {
        let clock = kernel::with(|kernel| kernel.hosts[self.host.0].clock);
        clock.read(libc::CLOCK_BOOTTIME, kernel::now())
    }

    pub(super) fn cached(&self, call: &Call) -> Option<Reply> {
        let cached = self.cache.get(&queried(call)?)?;
        (self.now() < cached.until).then(|| cached.reply.clone())
    }

    /// The id that the next call gets.
    pub(super) fn next_id(&self) -> u64 {
        self.last_id + 1
    }

    pub(super) fn submit(&mut self, call: Call) -> oneshot::Receiver<Outcome> {
        self.last_id = self.next_id();
        // As if of one thread: this kernel zeroes no page under a write.
        let caller = Caller { id: self.last_id, opcode: 0, argument: 1 };
        let (outcome, receiver) = oneshot::channel();
        self.unread.push_back(Event::Call(caller, call.clone()));
        self.pending.insert(caller.id, Pending { call, is_overtaken: false, outcome });
        self.client.wake_by_ref();
        receiver
    }

    pub(super) fn oldest_call(&self) -> Option<String> {
        self.pending.first_key_value().map(|(id, pending)| format!("{id} {:?}", pending.call))
    }

    pub(super) fn end_client(&mut self, end: Event) {
        self.is_unmounted |= end == Event::Unmounted;
        self.end = Some(end);
        self.client.wake_by_ref();
    }

    pub(super) fn forget_client(&mut self) {
        self.invalidations.clear();
        self.end = self.is_unmounted.then_some(Event::Unmounted);
        self.client = Waker::noop().clone();
    }

    pub(super) fn poll(&mut self, client: &Waker, has_room: bool) -> Poll<Event> {
        self.client.clone_from(client);
        if self.invalidations.front().is_some_and(|oldest| !self.is_blocked(oldest)) {
            self.invalidations.pop_front();
            return Poll::Ready(Event::Invalidated);
        }

        if let Some(end) = self.end.take() {
            return Poll::Ready(end);
        }
        if !has_room {
            return Poll::Pending;
        }

        self.inbox = self.inbox.take().or_else(|| self.unread.pop_front());
        self.inbox.clone().map_or(Poll::Pending, Poll::Ready)
    }

    /// Whether a call in its directory is unanswered.
    fn is_blocked(&self, invalidation: &Invalidation) -> bool {
        let Invalidation::Name(Link { directory, .. }) = invalidation else { return false };
        (self.pending.values())
            .flat_map(|pending| changed(&pending.call).into_iter().chain(queried(&pending.call)))
            .any(|subject| matches!(subject, Subject::Name(link) if link.directory == *directory))
    }

    pub(super) fn unacknowledged(&self) -> Option<u64> {
        if let Some(Event::Call(caller, _)) = &self.inbox { Some(caller.id) } else { None }
    }

    pub(super) fn acknowledge(&mut self) {
        self.inbox.take().expect("the client acknowledges only a call that it has got");
    }

    pub(super) fn reply(&mut self, id: u64, outcome: Outcome) {
        let Some(pending) = self.pending.remove(&id) else { return };
        changed(&pending.call).iter().for_each(|subject| self.forget(subject));

        if let Some(subject) = queried(&pending.call).filter(|_| !pending.is_overtaken)
            && let Ok(reply) = &outcome
        {
            let timeout = match reply {
                Reply::Found(found) => found.timeout,
                Reply::Missing(timeout) | Reply::Attributes { timeout, .. } => *timeout,
                _ => Duration::ZERO,
            };
            let until = self.now() + timeout;
            self.cache.insert(subject, Cached { reply: reply.clone(), until });
        }

        // Nobody waits for a release.
        drop(pending.outcome.send(outcome));
        if !self.invalidations.is_empty() {
            self.client.wake_by_ref();
        }
    }

    /// Unlike Linux, this never uses a name whose invalidation is blocked. So the checks need no
    /// exception for that.
    pub(super) fn invalidate(&mut self, invalidation: Invalidation) {
        if let Invalidation::Name(link) = &invalidation {
            self.forget(&Subject::Name(link.clone()));
        }
        self.invalidations.push_back(invalidation);
        self.client.wake_by_ref();
    }

    pub(super) fn forget(&mut self, subject: &Subject) {
        self.cache.remove(subject);
        for pending in self.pending.values_mut() {
            pending.is_overtaken |= queried(&pending.call).as_ref() == Some(subject);
        }
    }
}
