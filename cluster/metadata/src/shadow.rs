//! Checks invariants of the state after each command, in builds with debug assertions.
//!
//! Called by `mds::storage::state_machine`. A second state gets only the accepted commands, so
//! it shows what the first was before a command, without a copy for each.

use super::MetaState;
use super::command::{Command, Outcome};
use super::row_key::Key;

/// The second state; none without debug assertions.
pub struct Shadow(Option<Box<MetaState>>);

impl Shadow {
    /// Begins with a state that was loaded. Epochs may be lower than in the one before, because a
    /// restore goes back to those of its backup.
    pub fn of(state: &MetaState) -> Self {
        Self(cfg!(debug_assertions).then(|| Box::new(state.clone())))
    }

    /// Checks `state`, to which `command` was just applied, and catches up with it.
    pub fn check_and_apply(&mut self, state: &MetaState, command: &Command, outcome: &Outcome) {
        let Some(before) = self.0.as_deref_mut() else { return };

        if outcome.is_err() {
            // A refused command may mark a row that it has not changed.
            before.changed.clone_from(&state.changed);
            before.snapshots.changed.clone_from(&state.snapshots.changed);
            before.task_table.changed.clone_from(&state.task_table.changed);
            debug_assert!(*before == *state, "a refused command changed the state: {command:?}");
            return;
        }

        for key in &state.changed {
            if let Key::Volume(id) = *key
                && let Some((old, new)) = before.owner(id).zip(state.owner(id))
            {
                debug_assert!(old.epoch <= new.epoch, "an epoch fell: volume={id} {command:?}");
            }
            if let Key::Mirror(id) = *key
                && let Some((old, new)) = before.mirrors().get(id).zip(state.mirrors().get(id))
            {
                debug_assert!(old.generation <= new.generation, "a generation fell: {command:?}");
            }
        }

        let repeated = before.apply(command);
        debug_assert_eq!(&repeated, outcome, "a command has two outcomes: {command:?}");
        before.take_changed();
    }
}
