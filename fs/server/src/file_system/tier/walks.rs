//! An operator's walk through a tree of files, a few seconds at a time: to measure it, to fetch its
//! cold data, or to read all its data.

use super::copies::has_room_for_copies;
use super::steps::{self, look, step};
use crate::file_system::cleaner;
use crate::file_system::cold_reads::cold_extents;
use crate::file_system::downloads::concerns_one_object;
use crate::file_system::engine::Engine;
use crate::file_system::shared::Shared;
use crate::file_system::tiering::{TierError, TierResult, now_seconds};
use crate::storage::StorageError;
use bytes::Bytes;
use futures_util::future::{BoxFuture, LocalBoxFuture};
use spline_backup::{Error, Urgency};
use spline_files::{Errno, UnreadableFile, Walk, WalkAction, WalkError, WalkLevel, WalkStep};
use spline_tree::{FileRange, StoredExtent};
use spline_types::Fault;
use std::collections::VecDeque;
use std::time::Duration;
use tokio::time::{sleep, timeout};

/// One step takes so long. Downloads that it has begun go on, and the next step finds them.
const STEP_TIME: Duration = Duration::from_secs(2);
/// Names between two turns of the mounts.
const NAMES_AT_ONCE: usize = 256;
/// What is read ahead.
const AHEAD_RANGES_MAX: usize = 128;
const AHEAD_BYTES_MAX: u64 = 32 << 20;
const UNREADABLE_MAX: usize = 256;
/// A walk is given up when the store makes no progress for so long.
const SILENCE_LIMIT: Duration = Duration::from_secs(30);
/// Time between two looks for room in the volume.
const ROOM_PAUSE: Duration = Duration::from_millis(100);

pub(in crate::file_system) async fn walk(
    shared: &Shared,
    walk: Walk,
) -> Result<Result<WalkStep, WalkError>, StorageError> {
    let mut done = WalkStep { cursor: walk.cursor.clone(), ..WalkStep::default() };
    let ended = timeout(STEP_TIME, advance(shared, &walk, &mut done)).await;

    let folder = &shared.engine().tier.downloads.folder;
    let failure = match ended {
        Ok(Ok(())) => return Ok(Ok(done)),
        Ok(Err(error)) => error,
        Err(_) if done.bytes > 0 || done.files > 0 => return Ok(Ok(done)),
        Err(_) if folder.silent_for() >= SILENCE_LIMIT => {
            Error::Unavailable("the store does not answer, check it and the way to it".into())
                .into()
        }
        Err(_) => match folder.outage() {
            Some(error) => error.into(),
            None => return Ok(Ok(done)),
        },
    };

    Ok(Err(match failure {
        TierError::Storage(error) => return Err(error),
        TierError::Rows(spline_tree::Error::Refused(Errno::NotFound)) => WalkError::NotFound,
        TierError::NoSpace => WalkError::NoSpace,
        error => WalkError::Failed { reason: error.to_string() },
    }))
}

/// May be dropped at any `await`: `done` is always whole.
async fn advance(shared: &Shared, walk: &Walk, done: &mut WalkStep) -> TierResult {
    if done.cursor.is_empty() {
        done.cursor = look(&shared.engine(), |tier| tier.begin_walk(&walk.path))?;
    }
    if walk.action == WalkAction::Warm && shared.engine().opening.is_snapshot {
        return Err(
            Error::Invalid("a snapshot can not be warmed, name its file system".into()).into()
        );
    }

    let mut scout = Scout { cursor: done.cursor.clone(), ahead: VecDeque::new() };
    while !done.cursor.is_empty() && done.unreadable.len() < UNREADABLE_MAX {
        if walk.action == WalkAction::Measure {
            look(&shared.engine(), |tier| {
                (0..NAMES_AT_ONCE).try_for_each(|_| tier.measure_next(done))
            })?;
        } else {
            shared.update_quietly(|engine| scout.look_ahead(engine, walk.action))?;
            match scout.ahead.pop_front() {
                Some(visit) => visit.finish(shared, walk, done).await?,
                None => done.cursor.clone_from(&scout.cursor),
            }
        }
        tokio::task::yield_now().await;
    }
    Ok(())
}

/// Goes ahead of the walk, and begins its reads.
struct Scout {
    cursor: Vec<WalkLevel>,
    ahead: VecDeque<Visit>,
}

impl Scout {
    fn look_ahead(&mut self, engine: &mut Engine, action: WalkAction) -> TierResult {
        for _ in 0..NAMES_AT_ONCE {
            let bytes: u64 = self.ahead.iter().map(Visit::bytes).sum();
            if self.cursor.is_empty()
                || self.ahead.len() >= AHEAD_RANGES_MAX
                || bytes >= AHEAD_BYTES_MAX
            {
                break;
            }
            if let Some(data) = look(engine, |tier| tier.next_range(&mut self.cursor))? {
                self.ahead.push_back(Visit::begin(engine, action, data, self.cursor.clone())?);
            }
        }
        Ok(())
    }
}

/// The work on one MiB of a file.
struct Visit {
    data: FileRange,
    /// Behind it.
    cursor: Vec<WalkLevel>,
    extents: Vec<StoredExtent>,
    downloads: LocalBoxFuture<'static, Vec<Result<Bytes, Error>>>,
    hot: Option<BoxFuture<'static, Result<Bytes, Fault>>>,
}

impl Visit {
    fn begin(
        engine: &mut Engine,
        action: WalkAction,
        data: FileRange,
        cursor: Vec<WalkLevel>,
    ) -> TierResult<Self> {
        let (extents, hot) = if action == WalkAction::Warm {
            (cold_extents(engine, data.clone())?, None)
        } else {
            let FileRange { ino, range } = data.clone();
            let plan =
                engine.tree().plan_read(ino, range.start, (range.end - range.start) as u32)?;
            // Also what is cached: the volume will not keep it.
            (look(engine, |tier| tier.stored(data.clone()))?, Some(engine.store.read(plan)))
        };
        let downloads = Box::pin(engine.tier.downloads.begin(&extents, Urgency::Background));
        Ok(Self { data, cursor, extents, downloads, hot })
    }

    fn bytes(&self) -> u64 {
        self.data.range.end - self.data.range.start
    }

    async fn finish(mut self, shared: &Shared, walk: &Walk, done: &mut WalkStep) -> TierResult {
        let reason = match self.read(shared, walk.action).await {
            Err(TierError::Store(error)) if concerns_one_object(&error) => Some(error.to_string()),
            Err(TierError::Volume(fault)) => Some(format!("its data in the volume: {fault}")),
            read => read.map(|()| None)?,
        };

        if let Some(reason) = reason {
            let path = look(&shared.engine(), |tier| tier.path_of(&walk.path, &self.cursor))?;
            if done.unreadable.last().is_none_or(|last| last.path != path) {
                done.unreadable.push(UnreadableFile { path, reason });
            }
        } else {
            let cold = self.extents.iter().filter(|it| !it.extent.is_cached);
            done.cold_bytes += cold.map(|it| it.extent.length()).sum::<u64>();
        }
        done.bytes += self.bytes();
        done.cursor = self.cursor;
        Ok(())
    }

    async fn read(&mut self, shared: &Shared, action: WalkAction) -> TierResult {
        if let Some(hot) = &mut self.hot {
            hot.await?;
        }

        let (mut parts, mut only_copies) = (Vec::new(), Vec::new());
        for (stored, part) in self.extents.iter().zip((&mut self.downloads).await) {
            match part {
                Err(error) if stored.extent.is_cached && concerns_one_object(&error) => {
                    only_copies.push(stored.extent);
                }
                part => parts.push(part),
            }
        }
        // They are packed again, before an eviction would lose them.
        if !shared.engine().opening.is_snapshot {
            steps::drop_cached(shared, only_copies).await?;
        }

        let parts = parts.into_iter().collect::<Result<Vec<_>, _>>()?;
        if action != WalkAction::Warm || !shared.engine().tier.has_rows {
            return Ok(());
        }

        for (stored, part) in self.extents.iter().zip(parts) {
            cache_with_patience(shared, stored, &part).await?;
        }
        step(shared, |tier| tier.touch(self.data.clone(), now_seconds())).await
    }
}

/// Waits while older data makes room.
async fn cache_with_patience(shared: &Shared, stored: &StoredExtent, data: &Bytes) -> TierResult {
    loop {
        let has_room = has_room_for_copies(&shared.engine())?;
        if has_room {
            match steps::cache(shared, stored.extent, data).await {
                // What counts as free is still retired.
                Err(TierError::NoSpace) => shared.update(cleaner::hasten),
                cached => return cached,
            }
        } else if !shared.engine().can_tier_make_room() {
            return Err(TierError::NoSpace);
        }
        sleep(ROOM_PAUSE).await;
    }
}
