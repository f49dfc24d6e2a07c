//! The history of a volume, and its check: each sector must behave as one register in which every
//! request takes effect once, at one moment between its start and its answer (linearizability).
//!
//! That covers `acked_is_durable`, `no_late_duplicate`, `clone_is_its_model` and `backup_restores`.
//! Requests must also take effect in the order of their sessions: `one_writer` and
//! `fence_before_serve`. Two things are allowed, as the contracts say. A write that has failed, or
//! whose gateway has died, may take effect or not, but never after a write that began later. And
//! when nebd sends it again in the next session, that is a request of its own. Pure.

pub(crate) mod atomicity;

use crate::sectors::{SECTORS, Value};
use std::fmt::Write;
use std::ops::Range;
use std::time::Duration;

/// A moment. The number orders events at the same time.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) struct Moment(pub(crate) Duration, pub(crate) u64);

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Kind {
    Read,
    Write,
    /// A write that has ended without success.
    GivenUp,
}

#[derive(Clone, Debug)]
pub(crate) struct Operation {
    pub(crate) kind: Kind,
    pub(crate) first: usize,
    /// What it has read or written, from the sector `first` on.
    pub(crate) values: Vec<Value>,
    /// Its session; `None` for a snapshot or a rollback.
    pub(crate) epoch: Option<u64>,
    pub(crate) time: Range<Moment>,
}

impl Operation {
    pub(crate) fn sectors(&self) -> Range<usize> {
        self.first..self.first + self.values.len()
    }

    fn value_in(&self, sector: usize) -> Option<Value> {
        self.values.get(sector.checked_sub(self.first)?).copied()
    }
}

/// One way in which the operations so far may have taken effect.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct State {
    value: Value,
    epoch: u64,
    /// Bit N is set if open operation N has taken effect, or no longer can.
    done: u128,
}

/// An operation, with its value in one sector.
type Access<'a> = (&'a Operation, Value);

/// Checks a history that begins with `initial`.
///
/// # Errors
/// The first sector that is wrong, with what led to that.
pub(crate) fn check(initial: &[Value], operations: &[Operation]) -> Result<(), String> {
    let mut by_sector = vec![Vec::new(); SECTORS];
    for (number, operation) in operations.iter().enumerate() {
        for (accesses, value) in by_sector[operation.first..].iter_mut().zip(&operation.values) {
            accesses.push((number, *value));
        }
    }

    for (sector, accesses) in by_sector.iter().enumerate() {
        let is_like =
            |other: usize| by_sector[other] == *accesses && initial[other] == initial[sector];
        if !sector.checked_sub(1).is_some_and(is_like) {
            let accesses: Vec<_> =
                accesses.iter().map(|(at, value)| (&operations[*at], *value)).collect();
            check_sector(initial[sector], &accesses)
                .map_err(|wrong| explain(sector, initial[sector], &accesses, wrong))?;
        }
    }
    Ok(())
}

/// Follows all possible states from answer to answer. Returns the operation that leaves none.
fn check_sector<'a>(initial: Value, accesses: &[Access<'a>]) -> Result<(), Access<'a>> {
    let mut events = Vec::new();
    for (number, (operation, _)) in accesses.iter().enumerate() {
        events.push((operation.time.start, false, number));
        events.extend((operation.kind != Kind::GivenUp).then_some((
            operation.time.end,
            true,
            number,
        )));
    }
    events.sort_unstable();

    let mut states = vec![State { value: initial, epoch: 0, done: 0 }];
    let mut open: Vec<Option<usize>> = Vec::new();
    for (_, is_end, number) in events {
        let find = |open: &[Option<usize>], wanted| open.iter().position(|it| *it == wanted);
        if !is_end {
            match find(&open, None) {
                Some(free) => open[free] = Some(number),
                None => open.push(Some(number)),
            }
            continue;
        }

        let bits: Vec<_> = (open.iter().enumerate())
            .filter_map(|(slot, number)| Some((1 << slot, accesses[(*number)?])))
            .collect();
        let answered = 1 << find(&open, Some(number)).expect("it has begun");
        states = complete(states, &bits, answered);
        let done = states.iter().map(|state| state.done).reduce(|all, it| all & it);
        let done = done.ok_or(accesses[number])?;

        // Operations that were given up stay open until no state has room for them.
        for (slot, held) in open.iter_mut().enumerate().filter(|(slot, _)| done >> slot & 1 == 1) {
            if held.take_if(|it| *it == number || accesses[*it].0.kind == Kind::GivenUp).is_some() {
                states.iter_mut().for_each(|state| state.done &= !(1 << slot));
            }
        }
    }
    Ok(())
}

/// Lets open operations take effect in every order, until the `answered` one has.
fn complete(mut left: Vec<State>, open: &[(u128, Access)], answered: u128) -> Vec<State> {
    let mut completed = Vec::new();
    while !left.is_empty() {
        completed.extend(left.extract_if(.., |state| state.done & answered != 0));
        let next =
            left.iter().flat_map(|state| open.iter().filter_map(|it| apply(*state, *it, open)));
        left = next.collect();
        left.sort_unstable();
        left.dedup();
    }

    completed.sort_unstable();
    completed.dedup();
    completed
}

/// The state after an operation; `None` if that can not take effect now.
fn apply(
    state: State,
    (bit, (operation, value)): (u128, Access),
    open: &[(u128, Access)],
) -> Option<State> {
    let epoch = operation.epoch.unwrap_or(state.epoch);
    let is_read = operation.kind == Kind::Read;
    if state.done & bit != 0 || epoch < state.epoch || (is_read && value != state.value) {
        return None;
    }

    let is_overtaken = |other: &Operation| {
        let is_late = !is_read && other.time.end < operation.time.start;
        other.kind == Kind::GivenUp && (is_late || other.epoch.is_some_and(|it| it < epoch))
    };
    let overtaken = open.iter().filter(|(_, (other, _))| is_overtaken(other));
    Some(State { value, epoch, done: overtaken.fold(state.done | bit, |all, (bit, _)| all | bit) })
}

fn explain(sector: usize, initial: Value, accesses: &[Access], wrong: Access) -> String {
    const SHOWN: usize = 10;

    let describe = |(Operation { kind, epoch, time, .. }, value): Access| {
        let (start, end) = (time.start.0.as_secs_f64(), time.end.0.as_secs_f64());
        let session = epoch.map_or("without a session".into(), |it| format!("in session {it}"));
        format!("{kind:?} of {value} {session}, from {start:.6} to {end:.6}")
    };
    let mut before: Vec<_> =
        accesses.iter().filter(|it| it.0.time.start < wrong.0.time.end).collect();
    before.sort_by_key(|(operation, _)| operation.time.start);

    let mut text =
        format!("sector {sector}, at first {initial}: nothing explains the {}", describe(wrong));
    for access in &before[before.len().saturating_sub(SHOWN)..] {
        // Writing to a string can not fail.
        let _ = write!(text, "\n    {}", describe(**access));
    }
    text
}

#[cfg(test)]
mod tests;
