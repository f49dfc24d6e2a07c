//! Opens a shared file: for writing, and asks its holder for it if need be, or to wait for it.
//!
//! Called on a thread of the runtime that may block. The file is locked before the record is
//! claimed, because the holder gives a record back whenever it gets the file's lock.

use super::{Files, OpenFile};
use crate::engine::file::FileEngine;
use crate::engine::file::descriptor::direct;
use crate::engine::file::shared::ownership_watch::Holding;
use crate::engine::file::shared::record_rules::{Claim, FIRST, Obstacle};
use crate::engine::file::shared::takeover_waiter::Waiting;
use crate::engine::file::shared::{Role, SharedFile};
use crate::engine::{OpenError, OpenMode, OpenOptions};
use rustix::fs::{Advice, fadvise};
use spline_types::Epoch;
use std::os::fd::OwnedFd;

impl Files {
    /// Serves a shared file that has just been opened.
    pub(super) fn claim(
        &self,
        shared_file: SharedFile,
        file: OwnedFd,
        options: &OpenOptions,
    ) -> Result<FileEngine, OpenError> {
        let takes = options.mode == OpenMode::Take;
        let claim = match options.resumes {
            Some(epoch) if takes => Claim::Take(epoch),
            // A reader has nothing that could overwrite newer data.
            Some(epoch) if !options.read_only => Claim::Resume(epoch),
            _ => Claim::Open,
        };

        // The holder must not lose a file that can not be served here.
        let opened = self.inspect(&shared_file.path, file, true, options.known)?;
        let free = if takes || options.force {
            shared_file.ask(claim)?
        } else {
            shared_file.judge_stored(claim)?
        };
        if let Err(obstacle) = free
            && (!options.force || obstacle == Obstacle::Over)
        {
            return Err(shared_file.refusal(obstacle, takes));
        }

        Self::give_way(&shared_file.path, &opened.disk.buffered, options)?;
        // Looks again, because the holder may have enlarged the file.
        let opened = match self.lock_and_inspect(
            &shared_file.path,
            opened.disk.buffered,
            true,
            options.known,
        ) {
            Err(OpenError::Held(why)) if takes => return Err(OpenError::Unavailable(why)),
            opened => opened?,
        };

        let epoch = shared_file
            .claim(claim, options.force)?
            .map_err(|obstacle| shared_file.refusal(obstacle, takes))?;
        let engine = self.hold(shared_file, opened, epoch, true);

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
        shared_file: SharedFile,
        opened: OpenFile,
        epoch: Epoch,
    ) -> Result<FileEngine, OpenError> {
        Ok(match shared_file.claim(Claim::Kept(epoch), false)? {
            Ok(epoch) => self.hold(shared_file, opened, epoch, true),
            Err(_) => self.hold(shared_file, opened, epoch, false),
        })
    }

    fn hold(
        &self,
        shared_file: SharedFile,
        opened: OpenFile,
        epoch: Epoch,
        serves: bool,
    ) -> FileEngine {
        let mut engine = self.serve(&shared_file.path, opened);
        if !serves {
            engine.file.running.close();
        }
        engine.traits.epoch = epoch;
        if epoch > FIRST {
            engine.traits.run_since = epoch;
        }
        engine.role = Role::Holds(Holding::begin(shared_file, &engine.file, epoch));
        engine
    }

    /// Serves a shared file for an export that waits. Blocks.
    pub(super) fn wait(
        &self,
        shared_file: SharedFile,
        file: OwnedFd,
        options: &OpenOptions,
    ) -> Result<FileEngine, OpenError> {
        let mut opened = self.inspect(&shared_file.path, file, true, options.known)?;
        let since = shared_file.knock(options.resumes)?;
        opened.disk.direct = direct(&opened.disk.buffered, false, &shared_file.path);
        let mut engine = self.serve(&shared_file.path, opened);
        engine.traits.epoch = since;
        engine.traits.run_since = options.resumes.unwrap_or(since);
        engine.role = Role::Waits(Waiting::begin(shared_file, &engine.file, since));
        Ok(engine)
    }
}
