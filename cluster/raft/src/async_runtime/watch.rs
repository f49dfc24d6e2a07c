//! A watch channel: a value, a version and a list of wakers.
//!
//! openraft sends on several such channels in each turn of its core. tokio's is made for many
//! receivers on many threads, and locks eight lists for each send.

use std::sync::{Arc, PoisonError};
use std::task::{Context, Poll, Waker};

use openraft::async_runtime::watch::{self, RecvError, SendError};

use super::sync::{Mutex, MutexGuard, RwLock, RwLockReadGuard};

/// Makes channels.
pub(crate) struct Watch;

pub(crate) struct Sender<T>(Arc<Channel<T>>);

pub(crate) struct Receiver<T> {
    channel: Arc<Channel<T>>,
    /// The last version that this receiver has seen.
    seen: u64,
}

struct Channel<T> {
    value: RwLock<T>,
    /// Locked after `value`.
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    /// Changes only while the value is locked for writing.
    version: u64,
    senders: usize,
    receivers: usize,
    /// A place for each receiver that waits. Free places are used again.
    wakers: Vec<Option<Waker>>,
}

impl State {
    fn wake_all(&self) {
        self.wakers.iter().flatten().for_each(Waker::wake_by_ref);
    }
}

impl<T> Channel<T> {
    // After a panic of openraft's core, the others must still see its last value.
    fn value(&self) -> RwLockReadGuard<'_, T> {
        self.value.read().unwrap_or_else(PoisonError::into_inner)
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl watch::Watch for Watch {
    type Sender<T: openraft::OptionalSend + openraft::OptionalSync> = Sender<T>;
    type Receiver<T: openraft::OptionalSend + openraft::OptionalSync> = Receiver<T>;
    type Ref<'a, T: openraft::OptionalSend + 'a> = RwLockReadGuard<'a, T>;

    fn channel<T: Send + Sync>(value: T) -> (Sender<T>, Receiver<T>) {
        let state = Mutex::new(State { senders: 1, receivers: 1, ..State::default() });
        let channel = Arc::new(Channel { value: RwLock::new(value), state });
        (Sender(Arc::clone(&channel)), Receiver { channel, seen: 0 })
    }
}

impl<T: Send + Sync> watch::WatchSender<Watch, T> for Sender<T> {
    fn send(&self, value: T) -> Result<(), SendError<T>> {
        if self.0.state().receivers == 0 {
            return Err(SendError(value));
        }

        self.send_if_modified(|old| {
            *old = value;
            true
        });
        Ok(())
    }

    fn send_if_modified<F: FnOnce(&mut T) -> bool>(&self, modify: F) -> bool {
        let mut value = self.0.value.write().unwrap_or_else(PoisonError::into_inner);
        if !modify(&mut value) {
            return false;
        }

        let mut state = self.0.state();
        state.version += 1;
        drop(value);
        state.wake_all();
        true
    }

    fn borrow_watched(&self) -> RwLockReadGuard<'_, T> {
        self.0.value()
    }

    fn subscribe(&self) -> Receiver<T> {
        let mut state = self.0.state();
        state.receivers += 1;
        Receiver { channel: Arc::clone(&self.0), seen: state.version }
    }
}

impl<T: Send + Sync> watch::WatchReceiver<Watch, T> for Receiver<T> {
    async fn changed(&mut self) -> Result<(), RecvError> {
        let mut wait = Wait { receiver: self, place: None };
        std::future::poll_fn(|context| wait.poll(context)).await
    }

    fn borrow_watched(&self) -> RwLockReadGuard<'_, T> {
        self.channel.value()
    }

    fn borrow_and_update(&mut self) -> RwLockReadGuard<'_, T> {
        let value = self.channel.value();
        self.seen = self.channel.state().version;
        value
    }
}

/// A receiver's wait for the next version.
struct Wait<'a, T> {
    receiver: &'a mut Receiver<T>,
    /// Its place among the wakers.
    place: Option<usize>,
}

impl<T> Wait<'_, T> {
    fn poll(&mut self, context: &Context<'_>) -> Poll<Result<(), RecvError>> {
        let mut state = self.receiver.channel.state();
        if state.version != self.receiver.seen {
            self.receiver.seen = state.version;
            return Poll::Ready(Ok(()));
        }
        if state.senders == 0 {
            return Poll::Ready(Err(RecvError(())));
        }

        let wakers = &mut state.wakers;
        let place = *self.place.get_or_insert_with(|| {
            wakers.iter().position(Option::is_none).unwrap_or_else(|| {
                wakers.push(None);
                wakers.len() - 1
            })
        });
        if !wakers[place].as_ref().is_some_and(|known| known.will_wake(context.waker())) {
            wakers[place] = Some(context.waker().clone());
        }
        Poll::Pending
    }
}

impl<T> Drop for Wait<'_, T> {
    fn drop(&mut self) {
        if let Some(place) = self.place {
            self.receiver.channel.state().wakers[place] = None;
        }
    }
}

impl<T> Clone for Sender<T> {
    fn clone(&self) -> Self {
        self.0.state().senders += 1;
        Self(Arc::clone(&self.0))
    }
}

impl<T> Drop for Sender<T> {
    fn drop(&mut self) {
        let mut state = self.0.state();
        state.senders -= 1;
        if state.senders == 0 {
            state.wake_all();
        }
    }
}

impl<T> Clone for Receiver<T> {
    fn clone(&self) -> Self {
        self.channel.state().receivers += 1;
        Self { channel: Arc::clone(&self.channel), seen: self.seen }
    }
}

impl<T> Drop for Receiver<T> {
    fn drop(&mut self) {
        self.channel.state().receivers -= 1;
    }
}
