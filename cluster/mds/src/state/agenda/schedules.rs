//! The rows of schedules: when each is due, and how its last run went.

use super::{Agenda, ROWS_MAX, Row, RowId, Schedule, Stage, Task, require_room};
use crate::refusal::Refusal;
use crate::rule::Rule;
use crate::state::MetaState;
use crate::state::rows::Key;
use spline_types::VolumeId;
use std::collections::BTreeSet;

/// A cut that fails is tried again after this time, so that the restart of a gateway does not cost a day's backup.
const RETRY_MS: u64 = 60_000;
/// How far the clocks of two leaders may differ without a run too many.
const SKEW_MS: u64 = 60_000;

impl Agenda {
    /// A volume's schedule for a store, or without one for snapshots.
    pub fn schedule_of(&self, volume: VolumeId, store: Option<&str>) -> Option<(RowId, &Schedule)> {
        let mut all = self.schedules.iter().map(|(id, schedule)| (*id, schedule));
        all.find(|(_, schedule)| schedule.volume == volume && schedule.store.as_deref() == store)
    }

    /// The schedules that are to run, the most overdue first. One whose last backup has not ended waits for that.
    pub fn due(&self, now_ms: u64) -> Vec<RowId> {
        let scheduled = self.backups().filter(|(_, backup)| backup.scheduled);
        let busy: BTreeSet<_> =
            scheduled.map(|(_, backup)| (backup.address.volume, Some(&backup.address.store))).collect();
        let due = self.schedules.iter().filter(|(_, Schedule { volume, store, rule, next_ms, .. })| {
            // A clock that was far ahead must not stop a schedule until that time comes.
            let is_due = *next_ms <= now_ms || *next_ms > rule.next_after(now_ms + SKEW_MS);
            is_due && !busy.contains(&(*volume, store.as_ref()))
        });
        BTreeSet::from_iter(due.map(|(id, schedule)| (schedule.next_ms, *id)))
            .into_iter()
            .map(|(_, id)| id)
            .collect()
    }
}

impl MetaState {
    pub(super) fn set_schedule(
        &mut self,
        volume: VolumeId,
        store: Option<String>,
        rule: Rule,
        now_ms: u64,
    ) -> Result<(), Refusal> {
        store.as_ref().map(|store| self.agenda.store(store)).transpose()?;
        let next_ms = rule.next_after(now_ms);
        match self.agenda.schedule_of(volume, store.as_deref()) {
            Some((_, old)) if old.rule == rule => {}
            Some((id, _)) => self.change_schedule(id, |old| (old.rule, old.next_ms) = (rule, next_ms)),
            None => {
                require_room(self.agenda.schedules.len(), ROWS_MAX, "schedules, turn some off")?;
                let (error, prune_error) = Default::default();
                self.add_to_agenda(Row::Schedule(Schedule {
                    volume,
                    store,
                    rule,
                    next_ms,
                    last_ms: 0,
                    error,
                    unpruned: None,
                    prune_error,
                }));
            }
        }
        Ok(())
    }

    pub(super) fn schedule_ran(&mut self, id: RowId, error: Option<String>, now_ms: u64) {
        // Judged here, so that a snapshot stays that was renamed a moment ago.
        if let (Some(Schedule { volume, store: None, rule, .. }), None) =
            (self.agenda.schedules.get(&id), &error)
        {
            let made = self
                .listed_of(*volume)
                .filter(|(_, row)| row.scheduled)
                .map(|(id, row)| (row.created_ms, id));
            let mut expired = rule.expired(made.collect());
            expired.retain(|snapshot| !self.may_be_lost_layer(*snapshot));
            expired.into_iter().for_each(|snapshot| self.hide(snapshot));
        }
        self.change_schedule(id, |schedule| {
            (schedule.last_ms, schedule.next_ms) = (now_ms, schedule.rule.next_after(now_ms));
            match error {
                Some(error) => {
                    (schedule.error, schedule.next_ms) = (error, schedule.next_ms.min(now_ms + RETRY_MS))
                }
                None if schedule.store.is_none() => schedule.error.clear(),
                // The end of its task tells.
                None => {}
            }
        });
    }

    /// Notes how a scheduled backup has ended. Only one that is done lets older ones expire.
    pub(super) fn tell_schedule(&mut self, id: RowId, task: &Task) {
        if let Some(backup) = task.work.backup().filter(|backup| backup.scheduled)
            && let Some((schedule, _)) = self.agenda.schedule_of(backup.address.volume, task.work.store())
        {
            self.change_schedule(schedule, |schedule| match task.stage {
                Stage::Done => (schedule.unpruned, schedule.error) = (Some(id), String::new()),
                Stage::Failed => schedule.error = format!("task {id} has failed"),
                _ => {}
            });
        }
    }

    pub(super) fn schedule_pruned(&mut self, id: RowId, result: Result<RowId, String>) {
        self.change_schedule(id, |schedule| {
            schedule.unpruned.take_if(|task| result == Ok(*task));
            schedule.prune_error = result.err().unwrap_or_default();
        });
    }

    fn change_schedule(&mut self, id: RowId, change: impl FnOnce(&mut Schedule)) {
        self.agenda.schedules.entry(id).and_modify(change);
        self.changed.insert(Key::Agenda(id));
    }
}
