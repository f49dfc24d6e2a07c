//! Claims the record of a shared file, and asks its holder for the file if need be.
//!
//! Called when the file is opened. Everything here blocks.

use super::ownership_record::Record;
use super::record_rules::{self, Claim, Obstacle};
use super::{LOOK_OFTEN, SharedFile, now};
use crate::engine::OpenError;
use spline_types::Epoch;
use std::time::{Duration, Instant};

/// Longest wait for the holder's word in one open. A gateway that runs needs one look and a sync;
/// nebd tries again.
const ASK_LIMIT: Duration = Duration::from_secs(3);

impl SharedFile {
    fn judge(&self, record: Option<&Record>, claim: Claim) -> Result<(), Obstacle> {
        record_rules::claim(record, &self.me, claim, false, now()).map(drop)
    }

    /// Judges a claim by the record in the store, and does not claim it.
    pub(in crate::engine::file) fn judge_stored(
        &self,
        claim: Claim,
    ) -> Result<Result<(), Obstacle>, OpenError> {
        self.store.change(|record| {
            record.iter_mut().for_each(|record| record.limit_reservation(now()));
            self.judge(record.as_ref(), claim)
        })
    }

    pub(in crate::engine::file) fn claim(
        &self,
        claim: Claim,
        force: bool,
    ) -> Result<Result<Epoch, Obstacle>, OpenError> {
        self.store.change(|record| {
            if force && let Err(Obstacle::Holder(holder)) = self.judge(record.as_ref(), claim) {
                tracing::warn!(
                    path = %self.path.display(),
                    %holder,
                    "file is taken by force; if that host still writes, it destroys data"
                );
            }
            let claimed = record_rules::claim(record.as_ref(), &self.me, claim, force, now())?;
            Ok(record.insert(claimed).epoch)
        })
    }

    /// Asks for the file and waits until it is free. If it stays in use the question is withdrawn,
    /// so that a source which returns after the migration was given up keeps its file.
    pub(in crate::engine::file) fn ask(
        &self,
        claim: Claim,
    ) -> Result<Result<(), Obstacle>, OpenError> {
        let is_busy = |record: &Record| {
            matches!(self.judge(Some(record), claim), Err(Obstacle::Holder(_) | Obstacle::Asker(_)))
        };
        let if_busy = |step: &dyn Fn(&mut Record)| {
            self.store.change(|record| {
                record.iter_mut().for_each(|record| record.limit_reservation(now()));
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

    pub(in crate::engine::file) fn refusal(&self, obstacle: Obstacle, takes: bool) -> OpenError {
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
