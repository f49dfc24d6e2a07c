//! All that a client leaves to its successor.

use crate::handles::Handles;
use crate::kernel::HandleId;
use crate::records::{Memory, MemoryError, RecordKind, Records, Stored};
use crate::slots::Slots;
use spline_files::limits::{MESSAGE_BYTES_MAX, REQUEST_WEIGHT_MIN, WINDOW_BYTES};
use spline_files::{ChangeNumber, Errno, MountId, Origin, coded};
use spline_process::clock::Moment;
use std::sync::atomic::Ordering::SeqCst;

/// New calls and the tries of waiting locks may fill so much of the server's window. The rest is
/// for the last call, and for the client's own queries.
const CALLS_WINDOW_BYTES: usize = WINDOW_BYTES / 10 * 9;
/// Changes run in order, so more of them would only wait. Reads may wait for a slow store.
const CHANGES_WINDOW_BYTES: usize = WINDOW_BYTES / 5 * 2;
/// Memory that is kept for each request: for its answer, and a handle.
const ANSWER_RESERVE_BYTES: usize = 2048;

coded! {
    /// How the server knows this mount.
    #[derive(Default)]
    pub(crate) struct Registration {
        pub(crate) mount: MountId,
        pub(crate) is_welcomed: bool,
        pub(crate) origin: Option<Origin>,
        /// Of the last server, so that a new client needs no metadata server.
        pub(crate) address: String,
        /// An eviction may have cost answered changes. That fails the next `fsync`, and each one of
        /// the handles up to this (`synced_is_durable`).
        pub(crate) is_loss_unreported: bool,
        pub(crate) last_before_loss: Option<HandleId>,
        /// The file system is gone, or has gone back. Every call fails.
        pub(crate) is_stale: bool,
    }
}

pub(crate) struct State {
    pub(crate) records: Records,
    pub(crate) handles: Handles,
    pub(crate) slots: Slots,
    registration: Stored<Registration>,
}

impl State {
    pub(crate) fn load(memory: Memory, now: Moment) -> Result<Self, MemoryError> {
        let mut records = Records::open(memory)?;
        let (handles, slots) = (Handles::load(&mut records)?, Slots::load(&mut records, now)?);

        let mut registrations = records.take(RecordKind::Registration)?;
        let registration = registrations.pop().unwrap_or_else(|| {
            let first = Registration { mount: MountId(rand::random()), ..Registration::default() };
            records.insert(RecordKind::Registration, first)
        });
        registrations.into_iter().for_each(|older| records.remove(older.record));
        Ok(Self { records, handles, slots, registration })
    }

    pub(crate) fn registration(&self) -> &Registration {
        &self.registration.value
    }

    pub(crate) fn update_registration(&mut self, change: impl FnOnce(&mut Registration)) {
        let mut new = self.registration.value.clone();
        change(&mut new);
        self.records.replace(RecordKind::Registration, &mut self.registration, new);
    }

    pub(crate) fn durable(&self) -> ChangeNumber {
        ChangeNumber(self.records.durable().load(SeqCst))
    }

    pub(crate) fn set_durable(&mut self, number: ChangeNumber) {
        self.records.durable().store(number.0, SeqCst);
        self.slots.remove_durable(&mut self.records, number);
    }

    /// What a sync of the whole mount reports. It clears nothing, because `sync` drops errors.
    pub(crate) fn unreported_error(&self) -> Option<Errno> {
        let loss = self.registration().is_loss_unreported.then_some(Errno::Io);
        self.handles.unreported_error().or(loss)
    }

    /// Whether the largest call can be taken.
    pub(crate) fn has_room(&self) -> bool {
        let reserve =
            (self.slots.unanswered().len() + self.slots.lock_waits()) * ANSWER_RESERVE_BYTES;
        self.slots.weight() + self.slots.lock_waits() * REQUEST_WEIGHT_MIN < CALLS_WINDOW_BYTES
            && self.slots.change_weight() < CHANGES_WINDOW_BYTES
            && self.records.free_bytes() > MESSAGE_BYTES_MAX + reserve
    }
}
