//! How the tasks of a file system reach its engine, and wait for one another.

use super::engine::Engine;
use super::requests;
use crate::storage::StorageError;
use spline_process::clock::Moment;
use std::cell::{Ref, RefCell};
use std::rc::Rc;
use tokio::sync::Notify;

/// What a request can change that another task waits for.
#[derive(PartialEq)]
struct Demands {
    has_changes: bool,
    is_commit_urgent: bool,
    awaited_pass: u64,
    has_failed: bool,
    has_copies: bool,
}

impl Demands {
    fn of(engine: &Engine) -> Self {
        Self {
            has_changes: engine.store.has_changes(),
            is_commit_urgent: engine.store.is_commit_urgent(),
            awaited_pass: engine.cleaning.awaited,
            has_failed: engine.failure.is_some(),
            has_copies: !engine.tier.copies.is_empty(),
        }
    }
}

pub(super) struct Shared {
    engine: RefCell<Engine>,
    changed: Notify,
}

impl Shared {
    pub(super) fn new(engine: Engine) -> Rc<Self> {
        Rc::new(Self { engine: RefCell::new(engine), changed: Notify::new() })
    }

    pub(super) fn engine(&self) -> Ref<'_, Engine> {
        self.engine.borrow()
    }

    /// Changes the engine. Then all mounts and tasks go on as far as they can.
    pub(super) fn update<T>(&self, change: impl FnOnce(&mut Engine) -> T) -> T {
        let engine = &mut *self.engine.borrow_mut();
        let value = change(engine);

        // In turns, so that no mount takes all the room of a batch.
        let mut busy = engine.mounts.ids_of(|mount| mount.has_work());
        while !busy.is_empty() {
            busy.retain(|id| requests::advance(engine, *id, Moment::now()));
            if engine.mounts.contended_names.take_passed_turn() {
                busy = engine.mounts.ids_of(|mount| mount.has_work());
            }
        }
        self.changed.notify_waiters();
        value
    }

    /// As [`Self::update`], for a change that lets no other mount go on. Wakes tasks only if they
    /// have work, because this runs for each request.
    pub(super) fn update_quietly<T>(&self, change: impl FnOnce(&mut Engine) -> T) -> T {
        let engine = &mut *self.engine.borrow_mut();
        let before = Demands::of(engine);
        let value = change(engine);
        if Demands::of(engine) != before {
            self.changed.notify_waiters();
        }
        value
    }

    /// The condition holds until the caller's next `await` or update.
    pub(super) async fn until(&self, holds: impl Fn(&Engine) -> bool) {
        while !holds(&self.engine()) {
            self.changed.notified().await;
        }
    }

    /// Waits until the engine is `ready`, and updates it. Requests leave room for such changes, so
    /// they can not starve them.
    pub(super) async fn update_when<T>(
        &self,
        ready: impl Fn(&Engine) -> bool,
        change: impl FnOnce(&mut Engine) -> T,
    ) -> T {
        self.until(ready).await;
        self.update(change)
    }

    /// Waits until all changes so far are durable.
    pub(super) async fn sync(&self) {
        self.update_quietly(|engine| engine.store.committed(engine.store.newest_batch())).await;
    }

    pub(super) async fn failure(&self) -> StorageError {
        loop {
            if let Some(error) = &self.engine().failure {
                return error.clone();
            }
            self.changed.notified().await;
        }
    }
}
