//! The rules by which gateways change a record. Pure.
//!
//! `one_writer`: a file changes its holder only after the holder has recorded that its host no
//! longer writes, or by force. `no_late_duplicate`: an export resumes only in the epoch that it
//! knows.

#[cfg(test)]
mod tests;

use super::ownership_record::{Name, Record, State, UnixTime};
use spline_types::Epoch;

/// How long a file is kept for the gateway that has asked for it: enough for a restart, and for
/// clocks that differ a little. After that a destination that has died keeps nobody away.
const KEPT_SECONDS: u64 = 60;
/// The epoch of a new record. Exports that began before the file had a record know epoch 0, which
/// counts as this one.
pub(in crate::engine::file) const FIRST: Epoch = Epoch::new(1);

/// Why a gateway wants a file.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(in crate::engine::file) enum Claim {
    /// For a new export.
    Open,
    /// For an export that had it in this epoch.
    Resume(Epoch),
    /// As `Resume`, and the file has stayed open and locked. That proves the host, even if the
    /// gateway's name has changed.
    Kept(Epoch),
    /// For an export that has waited since this epoch.
    Take(Epoch),
}

/// Why a gateway does not get a file.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(in crate::engine::file) enum Obstacle {
    /// This gateway's host may still write.
    Holder(Name),
    /// The file is kept for this gateway.
    Asker(Name),
    /// The export's epoch is over, for ever.
    Over,
}

/// The record with which `me` has the file. With `force`, the operator vouches that no other host
/// writes.
pub(super) fn claim(
    record: Option<&Record>,
    me: &Name,
    claim: Claim,
    force: bool,
    now: UnixTime,
) -> Result<Record, Obstacle> {
    let new =
        |epoch| Record { epoch, holder: me.clone(), state: State::Held, asker: None, knocks: 0 };
    let Some(record) = record else {
        return match claim {
            Claim::Open => Ok(new(FIRST)),
            Claim::Resume(epoch) | Claim::Kept(epoch) => Ok(new(epoch.max(FIRST))),
            // Somebody has removed the record, so nothing is known of the source.
            Claim::Take(_) => Err(Obstacle::Over),
        };
    };
    let is_mine = record.holder == *me || matches!(claim, Claim::Kept(_));
    let goes_on = is_mine && matches!(record.state, State::Held | State::Closed);
    let is_over = match claim {
        Claim::Open => false,
        Claim::Resume(epoch) | Claim::Kept(epoch) => !goes_on || epoch.max(FIRST) != record.epoch,
        Claim::Take(epoch) => !record.may_wait(me, epoch),
    };
    match record.kept_for_other(me, now) {
        _ if is_over => Err(Obstacle::Over),
        _ if goes_on => Ok(Record { holder: me.clone(), state: State::Held, ..record.clone() }),
        _ if record.is_in_use() && !force => Err(Obstacle::Holder(record.holder.clone())),
        Some(asker) if !force => Err(Obstacle::Asker(asker.clone())),
        _ => Ok(new(after(record.epoch))),
    }
}

fn after(epoch: Epoch) -> Epoch {
    Epoch::new(epoch.get().saturating_add(1))
}

impl Record {
    fn is_in_use(&self) -> bool {
        matches!(self.state, State::Held | State::Yielding)
    }

    /// Whether others wait for the word of `me` that its host no longer writes.
    pub(super) fn is_used_by(&self, me: &Name) -> bool {
        self.holder == *me && self.is_in_use()
    }

    fn kept_for_other(&self, me: &Name, now: UnixTime) -> Option<&Name> {
        self.asker
            .as_ref()
            .filter(|(asker, until)| asker != me && now < *until)
            .map(|(asker, _)| asker)
    }

    /// Whether no third gateway has had the file since an export of `me` began to wait.
    pub(super) fn may_wait(&self, me: &Name, since: Epoch) -> bool {
        let has_taken = self.holder == *me && matches!(self.state, State::Held | State::Closed);
        self.epoch == since || (has_taken && self.epoch == after(since))
    }

    /// Asks for the file, unless another gateway was first.
    pub(super) fn ask(&mut self, me: &Name, now: UnixTime) {
        if self.kept_for_other(me, now).is_none() {
            self.asker = Some((me.clone(), UnixTime(now.0.saturating_add(KEPT_SECONDS))));
        }
    }

    /// Keeps a free file for at most [`KEPT_SECONDS`] more. The asker's clock may have been ahead.
    pub(super) fn limit_reservation(&mut self, now: UnixTime) {
        if !self.is_in_use()
            && let Some((_, until)) = &mut self.asker
        {
            *until = UnixTime(until.0.min(now.0.saturating_add(KEPT_SECONDS)));
        }
    }

    /// Stops asking, unless the holder has begun to yield.
    pub(super) fn withdraw(&mut self, me: &Name) {
        if self.state == State::Held {
            self.asker.take_if(|(asker, _)| asker == me);
        }
    }

    /// Forgets an asker that has died before the holder heard it.
    pub(super) fn expire(&mut self, now: UnixTime) {
        if self.state == State::Held {
            self.asker.take_if(|(_, until)| now >= *until);
        }
    }

    /// Begins to yield if somebody asks. Returns whether the session of `me` in `epoch` goes on.
    pub(super) fn answer(&mut self, me: &Name, epoch: Epoch) -> bool {
        let has_it = self.holder == *me && self.epoch == epoch && self.state == State::Held;
        if has_it && self.asker.is_some() {
            self.state = State::Yielding;
        }
        has_it && self.asker.is_none()
    }

    /// Notes that the host of `me` no longer writes, and has synced.
    pub(super) fn give_back(&mut self, me: &Name) {
        if self.is_used_by(me) {
            self.state = if self.asker.is_some() { State::Yielded } else { State::Closed };
        }
    }
}
