//! Opens a shared file for writing, and asks its holder for it if need be.
//!
//! Called by `Files`, on a thread of the runtime that may block. The file is locked before the
//! record is claimed, because `holder` gives a record back whenever it gets the file's lock.

use super::holder::Holding;
use super::record::{Record, UnixTime};
use super::turns::{self, Claim, FIRST, Obstacle};
use super::{LOOK_OFTEN, Place, Role};
use crate::engine::file::open::Opened;
use crate::engine::file::{FileEngine, Files};
use crate::engine::{OpenError, Turn, Wanted};
use rustix::fs::{Advice, fadvise};
use spline_types::Epoch;
use std::os::fd::OwnedFd;
use std::time::{Duration, Instant, SystemTime};

/// Longest wait for the holder's word in one open. A gateway that runs needs one look and a sync;
/// nebd tries again.
const ASK_LIMIT: Duration = Duration::from_secs(3);

impl Files {
    /// Serves a shared file that has just been opened.
    pub(in crate::engine::file) fn claim(
        &self,
        place: Place,
        file: OwnedFd,
        wanted: &Wanted,
    ) -> Result<FileEngine, OpenError> {
        let takes = wanted.turn == Turn::Take;
        let claim = match wanted.resumes {
            Some(epoch) if takes => Claim::Take(epoch),
            // A reader has nothing that could overwrite newer data.
            Some(epoch) if !wanted.read_only => Claim::Resume(epoch),
            _ => Claim::Open,
        };
        // The holder must not lose a file that can not be served here.
        let opened = self.look(&place.path, file, true, wanted.known)?;
        let free = match takes || wanted.force {
            true => place.ask(claim)?,
            false => place.judge_stored(claim)?,
        };
        if let Err(obstacle) = free
            && (!wanted.force || obstacle == Obstacle::Over)
        {
            return Err(place.refusal(obstacle, takes));
        }
        Self::give_way(&place.path, &opened.disk.buffered, wanted)?;
        // Looks again, because the holder may have enlarged the file.
        let opened = match self.lock_and_look(&place.path, opened.disk.buffered, true, wanted.known)
        {
            Err(OpenError::Held(why)) if takes => return Err(OpenError::Unavailable(why)),
            opened => opened?,
        };
        let epoch =
            place.claim(claim, wanted.force)?.map_err(|obstacle| place.refusal(obstacle, takes))?;
        let engine = self.hold(place, opened, epoch, true);
        fadvise(&engine.file.disk.buffered, 0, None, Advice::DontNeed).map_err(|error| {
            let path = engine.file.path.display();
            OpenError::Internal(format!("can not empty the page cache: path={path} error={error}"))
        })?;
        Ok(engine)
    }

    /// Serves a shared file that a nebd, or the previous process, has kept open since `epoch`. If
    /// that epoch is over, the engine only serves to recall the file: a nebd that is refused would
    /// keep writing.
    pub(in crate::engine::file) fn go_on(
        &self,
        place: Place,
        opened: Opened,
        epoch: Epoch,
    ) -> Result<FileEngine, OpenError> {
        Ok(match place.claim(Claim::Kept(epoch), false)? {
            Ok(epoch) => self.hold(place, opened, epoch, true),
            Err(_) => self.hold(place, opened, epoch, false),
        })
    }

    fn hold(&self, place: Place, opened: Opened, epoch: Epoch, serves: bool) -> FileEngine {
        let mut engine = self.serve(&place.path, opened);
        if !serves {
            engine.file.running.close();
        }
        engine.traits.epoch = epoch;
        if epoch > FIRST {
            engine.traits.run_since = epoch;
        }
        engine.role = Role::Holds(Holding::begin(place, &engine.file, epoch));
        engine
    }
}

impl Place {
    fn judge(&self, record: Option<&Record>, claim: Claim) -> Result<(), Obstacle> {
        turns::claim(record, &self.me, claim, false, now()).map(drop)
    }

    /// Judges a claim by the record in the store, and leaves that as it is.
    fn judge_stored(&self, claim: Claim) -> Result<Result<(), Obstacle>, OpenError> {
        self.store.change(|record| self.judge(record.as_ref(), claim))
    }

    fn claim(&self, claim: Claim, force: bool) -> Result<Result<Epoch, Obstacle>, OpenError> {
        self.store.change(|record| {
            if force && let Err(Obstacle::Holder(holder)) = self.judge(record.as_ref(), claim) {
                tracing::warn!(
                    path = %self.path.display(),
                    %holder,
                    "file is taken by force; if that host still writes, it destroys data"
                );
            }
            let claimed = turns::claim(record.as_ref(), &self.me, claim, force, now())?;
            Ok(record.insert(claimed).epoch)
        })
    }

    /// Asks for the file and waits until it is free. If it stays in use the question is withdrawn,
    /// so that a source which returns after the migration was given up keeps its file.
    fn ask(&self, claim: Claim) -> Result<Result<(), Obstacle>, OpenError> {
        let is_busy = |record: &Record| {
            matches!(self.judge(Some(record), claim), Err(Obstacle::Holder(_) | Obstacle::Asker(_)))
        };
        let if_busy = |step: &dyn Fn(&mut Record)| {
            self.store.change(|record| {
                record.iter_mut().filter(|record| is_busy(record)).for_each(step);
                self.judge(record.as_ref(), claim)
            })
        };
        if let decided @ (Ok(()) | Err(Obstacle::Over)) =
            if_busy(&|record| record.ask(&self.me, now()))?
        {
            return Ok(decided);
        }
        let give_up_at = Instant::now() + ASK_LIMIT;
        while Instant::now() < give_up_at && self.store.peek().as_ref().is_none_or(is_busy) {
            std::thread::sleep(LOOK_OFTEN);
        }
        if_busy(&|record| record.withdraw(&self.me))
    }

    fn refusal(&self, obstacle: Obstacle, takes: bool) -> OpenError {
        let path = self.path.display();
        let refused = if takes { OpenError::Unavailable } else { OpenError::Held };
        refused(match obstacle {
            Obstacle::Over => return self.over(),
            Obstacle::Holder(holder) if takes => format!(
                "the source has not confirmed that it no longer writes the file: path={path} \
                 source={holder}; its gateway must run, and its export must answer or end, see \
                 its log; use --force only if that host is off"
            ),
            Obstacle::Holder(holder) => format!(
                "file is in use by another gateway: path={path} holder={holder}; end its export, \
                 use --migrate to move its guest, or --force if that host is off"
            ),
            Obstacle::Asker(asker) => format!(
                "file is being taken over by another gateway: path={path} destination={asker}; if \
                 that one has died, try again in a minute"
            ),
        })
    }
}

pub(super) fn now() -> UnixTime {
    UnixTime(SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default().as_secs())
}
