//! Remembers what the metadata server has told about each open session, to tell it back after the
//! metadata was restored from a backup. Nobody else knows where the unwritten chunks of newer
//! segments belong.
//!
//! Called by `client` and `volume_client`. Must never know: generated types.

use crate::eras::Eras;
use crate::mds_types::{OpenedSession, RenewedSession, SessionState};
use crate::transport::Transport;
use crate::volume::{Session, Unsynced};
use spline_types::lock::Mutex;
use spline_types::{CopysetId, Epoch, MoveRecord, SegmentIndex, VolumeId};
use std::collections::HashMap;
use std::sync::{Arc, Weak};

/// What is known about one session now. It lives as long as the session's data path.
#[derive(Debug)]
pub(crate) struct RecoveryReport {
    opened: Mutex<OpenedSession>,
    eras: Arc<Eras>,
    /// For a salvage.
    pub(crate) unsynced: Unsynced,
}

/// The recovery reports of all sessions.
#[derive(Debug, Default)]
pub(crate) struct RecoveryReports(Mutex<HashMap<(VolumeId, Epoch), Weak<RecoveryReport>>>);

impl RecoveryReports {
    pub(crate) fn add(
        &self,
        opened: &OpenedSession,
        session: &Session<Transport>,
    ) -> Arc<RecoveryReport> {
        let recovery_report = Arc::new(RecoveryReport {
            opened: Mutex::new(opened.clone()),
            eras: session.eras.clone(),
            unsynced: session.unsynced.clone(),
        });

        let mut all = self.0.lock();
        all.retain(|_, recovery_report| recovery_report.strong_count() > 0);
        all.insert((opened.volume, opened.epoch), Arc::downgrade(&recovery_report));
        recovery_report
    }

    pub(crate) fn of(&self, session: (VolumeId, Epoch)) -> Option<Arc<RecoveryReport>> {
        self.0.lock().get(&session)?.upgrade()
    }

    /// Notes the result of a renewal in `history`. Returns false if it must be ignored, because its
    /// size and name come from a backup.
    pub(crate) fn renewed(&self, renewed: &RenewedSession, history: u64) -> bool {
        let (Some(recovery_report), SessionState::Alive { size, name, limits, .. }) =
            (self.of((renewed.volume, renewed.epoch)), &renewed.state)
        else {
            return true;
        };
        let mut known = recovery_report.opened.lock();
        if known.history >= history {
            known.geometry.size = known.geometry.size.max(*size);
            known.name.clone_from(name);
            known.limits = *limits;
        }
        known.history >= history
    }
}

impl RecoveryReport {
    pub(crate) fn allocated(&self, index: SegmentIndex, copysets: &Arc<[CopysetId]>) {
        self.opened.lock().segments.insert(index, Arc::clone(copysets));
    }

    pub(crate) fn recorded_move(&self, record: &MoveRecord) {
        self.opened.lock().move_record.clone_from(record);
    }

    /// The session, if the metadata of `history` has not been told about it.
    pub(crate) fn owed_to(&self, history: u64) -> Option<OpenedSession> {
        let known = self.opened.lock();
        (known.history < history).then(|| OpenedSession { era: self.eras.now(), ..known.clone() })
    }

    pub(crate) fn given_to(&self, history: u64) {
        let mut known = self.opened.lock();
        known.history = known.history.max(history);
    }
}
