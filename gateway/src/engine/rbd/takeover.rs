//! The destination of a migration gets an image's lock from the source (`one_writer`).
//!
//! It leaves a request with the image, and tells all clients that the image has changed. A gateway
//! then ends its requests and releases the lock. QEMU's own driver releases it when librbd asks. A
//! source that does neither is blocklisted. That comes last, because it stalls every image of the
//! source's connection.
//!
//! Only the [record](super::session_record) decides who may take over. It is written last, so an
//! interrupted takeover can be repeated.
//!
//! Everything here blocks.

use super::client_file::ClientOrigin;
use super::connections::{OpenImage, refused};
use super::exclusive_lock::{Holder, break_lock};
use super::session_record::{Record, State};
use super::takeover_notes::{KEY, is_offered, request};
use crate::engine::OpenError;
use spline_link::Identity;
use spline_rbd::{Errno, Owner, RbdError};
use spline_types::{Epoch, VolumeName};
use std::time::{Duration, Instant};
use tracing::{info, warn};

/// Longest wait for the source to release the lock. Its guest has stopped, so it has little to
/// finish, and the guest here waits.
const ANSWER_LIMIT: Duration = Duration::from_secs(3);
/// Pause between two looks at the lock, short against the time that a release takes.
const LOOK_EVERY: Duration = Duration::from_millis(5);

/// The epoch of the last session; 0 if only other programs have had the image.
pub(super) fn epoch_of(last: Option<&Record>) -> Epoch {
    last.map_or(Epoch::new(0), |last| last.epoch)
}

/// Whether `last` is of neither the gateway that had the session `seen`, nor the one with `nonce`.
fn is_of_third(last: &Record, seen: Epoch, nonce: &str) -> bool {
    seen < last.since && last.nonce != nonce
}

/// One attempt to take an image over.
pub(super) struct Takeover<'a> {
    pub(super) holder: &'a Holder,
    pub(super) opened: &'a OpenImage,
    pub(super) volume: &'a VolumeName,
    /// The session that had the image when the export began to wait.
    pub(super) seen: Option<Epoch>,
}

impl Takeover<'_> {
    /// The image's last session. Changes nothing.
    ///
    /// # Errors
    /// `Held` if it is that of a third gateway (`no_late_duplicate`).
    pub(super) fn source(&self) -> Result<Option<Record>, OpenError> {
        match (self.holder.last(self.opened, self.volume)?, self.seen) {
            (Some(last), Some(seen))
                if is_of_third(&last, seen, self.holder.client_file.nonce()) =>
            {
                Err(OpenError::Held(format!(
                    "the image has gone to another gateway while this export waited: volume={} \
                     gateway={} seen_epoch={seen} run_since={}; end this export",
                    self.volume, last.gateway, last.since
                )))
            }
            (last, _) => Ok(last),
        }
    }

    /// Refuses to begin a migration from a gateway of an earlier release. It would be blocklisted,
    /// and its other guests could hang.
    pub(super) fn ensure_source_can_yield(&self, last: Option<&Record>) -> Result<(), OpenError> {
        let Some(last) = last.filter(|_| self.seen.is_none()) else { return Ok(()) };
        let failed = |error| self.failed(&error);
        if is_offered(self.opened, last.epoch).map_err(failed)?
            || self.opened.image.watchers().map_err(failed)?.is_empty()
        {
            return Ok(());
        }
        Err(OpenError::Held(format!(
            "the source's gateway is too old to hand the image over: volume={} gateway={}; \
             upgrade it; if another program has the image by now, remove spline_session with rbd \
             image-meta remove",
            self.volume, last.gateway
        )))
    }

    /// Takes the lock and begins a session that continues no other. After an error the caller
    /// closes the image, which frees the lock.
    ///
    /// # Errors
    /// `Unavailable` if the lock changes hands meanwhile, as in an upgrade of the source. `Held` as
    /// for [`Self::source`].
    pub(super) fn run(&self, image: Identity) -> Result<Record, OpenError> {
        let opened = self.opened;
        let failed = |error| self.failed(&error);
        // In this order, so that the record is not older than the owner.
        let owner = opened.image.owner().map_err(failed)?;
        let last = self.source()?;
        if let Some(owner) = owner {
            match self.holder.client_file.origin_of(&owner.0) {
                ClientOrigin::Foreign => self.free_from(&owner, last.as_ref())?,
                ClientOrigin::Before => break_lock(opened, &owner).map_err(failed)?,
                // An earlier attempt is still being closed.
                ClientOrigin::Ours => return Err(self.again()),
            }
        }
        opened.image.lock().map_err(failed)?;
        // Somebody may have had the lock in between.
        let epoch = Epoch::new(epoch_of(self.source()?.as_ref()).get() + 1);
        self.holder.begin(opened, image, epoch, epoch, State::Locked).map_err(failed)
    }

    /// Makes the source lose the lock.
    fn free_from(&self, owner: &Owner, last: Option<&Record>) -> Result<(), OpenError> {
        let opened = self.opened;
        let failed = |error| self.failed(&error);
        if opened.image.watchers().map_err(failed)?.iter().any(|watcher| watcher.address == owner.0)
        {
            opened
                .image
                .set_note(KEY, &request(epoch_of(last), opened.connection.address()))
                .map_err(failed)?;
            info!(volume = %self.volume, client = owner.0, "asks the source for the image");
            let released = self.ask(owner, last);
            // A request that stays counts for no later session.
            let _ = opened.image.remove_note(KEY);
            if released.map_err(failed)? {
                return Ok(());
            }
        }

        // The owner was about to begin a session, so it was asked for the wrong one.
        if self.source()?.as_ref() != last {
            return Err(self.again());
        }

        warn!(
            volume = %self.volume,
            client = owner.0,
            "the source does not release the image, and is shut out"
        );
        break_lock(opened, owner).map_err(failed)?;
        self.holder.blocklisted.inc();
        Ok(())
    }

    /// Returns whether the owner has released the lock in time.
    fn ask(&self, owner: &Owner, last: Option<&Record>) -> Result<bool, RbdError> {
        let image = &self.opened.image;
        let until = Instant::now() + ANSWER_LIMIT;
        let is_alive = image.announce(ANSWER_LIMIT)?;
        // Other programs only understand the request of librbd, which would wait half a minute for
        // a dead one. Gateways refuse it.
        if is_alive && last.is_none_or(|last| last.client != owner.0) {
            match image.lock() {
                Err(RbdError::Call { errno: Errno::ROFS, .. }) => {}
                locked => return locked.map(|()| true),
            }
        }
        while image.owner()?.as_ref() == Some(owner) {
            if Instant::now() >= until {
                return Ok(false);
            }
            std::thread::sleep(LOOK_EVERY);
        }
        Ok(true)
    }

    /// A lost race for the lock must not be `Held`, which is final.
    fn failed(&self, error: &RbdError) -> OpenError {
        match error.errno() {
            Some(Errno::ROFS | Errno::BUSY | Errno::AGAIN) => self.again(),
            _ => refused(self.volume.as_str(), error),
        }
    }

    fn again(&self) -> OpenError {
        OpenError::Unavailable(format!(
            "the image's lock is changing hands, try again: volume={}",
            self.volume
        ))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_third_gateway_prevents_a_takeover() {
        let last: Record =
            "1 epoch=7 since=5 state=locked client=c place=a gateway=g".parse().expect("a record");
        let is_third = |seen, nonce| is_of_third(&last, Epoch::new(seen), nonce);
        assert!(!is_third(7, "b"), "the same session");
        assert!(!is_third(5, "b"), "the source was restarted");
        assert!(is_third(4, "b"));
        assert!(is_third(0, "b"), "the source was no gateway");
        assert!(!is_third(4, "a"), "an interrupted takeover");
    }
}
