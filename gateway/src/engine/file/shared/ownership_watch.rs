//! Watches the record of a file that this gateway has, and gives the file back. Outlives the
//! session, as borrowers may.
//!
//! Must not know the borrowers, because a restarted gateway does not know all of them.
//! `one_writer`: every writer of this host shares the open file that has the lock, and a shared
//! file is never unlocked, only closed. So when another open file gets the lock, the kernel has
//! proven that none of them is left.
#![allow(unsafe_code)]

use super::ownership_record::{Record, State};
use super::record_file::Store;
use super::{KNOCK_EVERY, LOOK_OFTEN, LOOK_SELDOM, SharedFile, blocking, now};
use crate::engine::OpenError;
use crate::engine::file::File;
use crate::engine::file::descriptor::{reopen, retried};
use futures_util::FutureExt;
use rustix::fs::{FlockOperation, Mode, OFlags, fdatasync, flock, open};
use rustix::io::Errno;
use spline_types::Epoch;
use spline_types::lock::Mutex;
use std::collections::HashMap;
use std::os::fd::{AsRawFd, OwnedFd};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};
use tokio_util::sync::CancellationToken;
use tracing::{info, warn};

/// How long a close waits for the kernel to drop the descriptors of a borrower that has ended:
/// io_uring of Linux 6.1 takes a second. After that the watch gives the file back.
const CLOSE_LIMIT: Duration = Duration::from_secs(2);

/// Ends the watch of each record. `bounded`: a record has one.
pub(super) type Holdings = Mutex<HashMap<Store, CancellationToken>>;

/// A file for which the record names this gateway.
pub(in crate::engine::file) struct Holding {
    shared_file: SharedFile,
    /// The session's file and epoch, if there is a session.
    file: Weak<File>,
    epoch: Epoch,
    /// The open file that tries the lock.
    probe: Mutex<Option<OwnedFd>>,
    /// Until then the file is given back only if somebody asks, because exports may still resume.
    kept_until: Instant,
    /// A sync has failed. The next one would succeed, and the destination would answer flushes of
    /// lost writes (`acked_is_durable`).
    is_damaged: AtomicBool,
    ended: CancellationToken,
}

impl Holding {
    fn new(shared_file: SharedFile, epoch: Epoch) -> Self {
        Self {
            shared_file,
            file: Weak::new(),
            epoch,
            probe: Mutex::default(),
            kept_until: Instant::now(),
            is_damaged: AtomicBool::new(false),
            ended: CancellationToken::new(),
        }
    }

    /// For a session. Blocks.
    pub(in crate::engine::file) fn begin(
        shared_file: SharedFile,
        file: &Arc<File>,
        epoch: Epoch,
    ) -> Arc<Self> {
        // If this fails, the file is opened by its name later.
        let probe = Mutex::new(reopen(&file.disk.buffered, OFlags::RDWR).ok());
        let file = Arc::downgrade(file);
        let holding = Arc::new(Self { file, probe, ..Self::new(shared_file, epoch) });
        holding.start();
        holding
    }

    /// For a file that an earlier process of this gateway may have had. Blocks.
    pub(super) fn inherit(shared_file: SharedFile, grace: Duration) {
        let record = shared_file
            .store
            .peek()
            .or_else(|| shared_file.store.change(|record| record.clone()).ok()?);
        if let Some(Record { epoch, .. }) =
            record.filter(|record| record.is_used_by(&shared_file.me))
        {
            let kept_until = Instant::now() + grace;
            Arc::new(Self { kept_until, ..Self::new(shared_file, epoch) }).start();
        }
    }

    /// Starts the watch. That of a session replaces an earlier one.
    fn start(self: &Arc<Self>) {
        let mut holdings = self.shared_file.holdings.lock();
        holdings.retain(|_, ended| !ended.is_cancelled());
        if self.file.strong_count() == 0 && holdings.contains_key(&self.shared_file.store) {
            return;
        }
        if let Some(earlier) = holdings.insert(self.shared_file.store.clone(), self.ended.clone()) {
            earlier.cancel();
        }
        tokio::spawn(
            self.ended.clone().run_until_cancelled_owned(Arc::clone(self).watch()).boxed(),
        );
    }

    async fn watch(self: Arc<Self>) {
        let mut seen = (0, None);
        let mut often_until = Instant::now();
        let mut told = None;
        loop {
            let looked = self.step().await;
            match &looked {
                Ok(Record { knocks, asker, .. }) if (knocks, asker) != (&seen.0, &seen.1) => {
                    (seen, often_until) =
                        ((*knocks, asker.clone()), Instant::now() + 3 * KNOCK_EVERY);
                }
                Err(error) if told.as_ref() != Some(error) => {
                    warn!(%error, "shared file can not go to another host")
                }
                _ => {}
            }
            told = looked.err();
            let often = told.is_none() && Instant::now() < often_until;
            tokio::time::sleep(if often { LOOK_OFTEN } else { LOOK_SELDOM }).await;
        }
    }

    async fn step(self: &Arc<Self>) -> Result<Record, OpenError> {
        let record = blocking(self, Self::look).await?;
        if self.file.upgrade().is_some_and(|file| !file.running.is_closed()) {
            return Ok(record);
        }
        self.let_go().await?;
        if !record.is_used_by(&self.shared_file.me) {
            self.ended.cancel();
        } else if record.asker.is_some() || Instant::now() >= self.kept_until {
            blocking(self, |this| this.give_back(Duration::ZERO)).await?;
        }
        Ok(record)
    }

    /// Loses the session if the record says so.
    pub(in crate::engine::file) async fn verify_ownership(
        self: &Arc<Self>,
    ) -> Result<(), OpenError> {
        blocking(self, Self::look).await.map(drop)
    }

    /// Reads the record, and loses the session if somebody asks for the file or has taken it.
    /// Blocks.
    fn look(&self) -> Result<Record, OpenError> {
        let SharedFile { store, me, path, .. } = &self.shared_file;
        let file = self.file.upgrade().filter(|file| !file.status.borrow().lost);

        if let Some(record) =
            store.peek().filter(|record| file.is_none() || record.clone().answer(me, self.epoch))
        {
            return Ok(record);
        }

        let (goes_on, record) = store.change(|record| {
            // A record that somebody has removed is written again.
            let ours = Record {
                epoch: self.epoch,
                holder: me.clone(),
                state: State::Held,
                asker: None,
                knocks: 0,
            };
            let record = record.get_or_insert(ours);
            record.expire(now());
            (record.answer(me, self.epoch), record.clone())
        })?;

        if let Some(file) = file.filter(|_| !goes_on && !self.ended.is_cancelled()) {
            match record.asker.as_ref().filter(|_| record.holder == *me) {
                Some((destination, _)) => {
                    info!(path = %path.display(), %destination, "file is handed over")
                }
                None => {
                    warn!(
                        path = %path.display(), holder = %record.holder, "file was taken by force"
                    )
                }
            }
            file.running.close();
            file.status.send_modify(|status| status.lost = true);
        }
        Ok(record)
    }

    /// Waits for the requests of a closed engine, and drops its share of the lock, however long
    /// others refer to the engine.
    pub(in crate::engine::file) async fn let_go(&self) -> Result<(), OpenError> {
        let Some(file) = self.file.upgrade() else { return Ok(()) };
        file.running.wait().await;
        self.is_damaged.fetch_or(file.disk.is_damaged(), Ordering::AcqRel);
        let replace = |file: &File| {
            let name = reopen(&file.disk.buffered, OFlags::PATH)?;
            // SAFETY: both descriptors are open, and stay open. The second keeps its owner, and
            // from now on only names the file.
            match unsafe {
                libc::dup3(name.as_raw_fd(), file.disk.buffered.as_raw_fd(), libc::O_CLOEXEC)
            } {
                -1 => Err(std::io::Error::last_os_error()),
                _ => Ok(()),
            }
        };
        blocking(&file, move |file| Ok(replace(file))).await?.map_err(|error| self.failed(error))
    }

    /// Gives the file of a released engine back, so that another host can open it as soon as its
    /// export has ended.
    pub(in crate::engine::file) async fn close(self: &Arc<Self>, lost: bool) {
        // A borrower that has not heard of the loss needs the session's cell.
        let limit = if lost { Duration::ZERO } else { CLOSE_LIMIT };
        if let Err(error) = blocking(self, move |this| this.give_back(limit)).await {
            warn!(%error, "shared file is not given back yet");
        }
    }

    /// If the last writer of this host is gone within `limit`, syncs the file and records that.
    /// Blocks.
    fn give_back(&self, limit: Duration) -> Result<(), OpenError> {
        let mut kept = self.probe.lock();
        if self.ended.is_cancelled() {
            return Ok(());
        }
        if self.is_damaged.load(Ordering::Acquire) {
            *kept = None;
            return Err(
                self.failed("a sync has failed and writes may be lost; another host needs --force")
            );
        }

        // NFS grants an exclusive lock only to a file that is open for writing.
        let flags = OFlags::RDWR | OFlags::CLOEXEC | OFlags::NOCTTY | OFlags::NONBLOCK;
        let probe =
            kept.take().map_or_else(|| open(&self.shared_file.path, flags, Mode::empty()), Ok);
        let probe = probe.map_err(|error| self.failed(error))?;
        let locked = retried(limit, || flock(&probe, FlockOperation::NonBlockingLockExclusive));
        if locked == Err(Errno::WOULDBLOCK) {
            *kept = Some(probe);
            return Ok(());
        }

        let sync =
            |()| fdatasync(&probe).inspect_err(|_| self.is_damaged.store(true, Ordering::Release));
        locked.and_then(sync).map_err(|error| self.failed(error))?;

        self.shared_file.store.change(|record| {
            // Not earlier, or an open on this host could come in between. Not later, or the
            // destination would find the file locked.
            drop(probe);
            if let Some(record) = record {
                record.expire(now());
                record.give_back(&self.shared_file.me);
            }
        })?;
        self.ended.cancel();
        Ok(())
    }

    fn failed(&self, error: impl std::fmt::Display) -> OpenError {
        OpenError::Unavailable(format!(
            "can not close and sync a file: path={} error={error}",
            self.shared_file.path.display()
        ))
    }
}
