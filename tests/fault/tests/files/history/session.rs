//! What one process does in one burst.

use super::call::{Call, Lock, Moment, ProcessId, Span};
use super::recorder::{OpenFile, Recorder};
use super::scenario::{Burst, CURRENT, FilePlan, Role, SMALL, Scenario, TOKEN, TRANSIENT};
use anyhow::{Context, Result};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use rustix::fs::OFlags;
use std::ops::{Range, RangeInclusive};
use std::path::Path;
use std::rc::Rc;
use std::thread;
use std::time::Duration;

/// Limits the history of a burst.
const STEPS_MAX: usize = 2000;
const PAUSE_MAX: Duration = Duration::from_micros(1500);
/// One pause in so many is long, so that a cache can grow old.
const LONG_PAUSE_EVERY: u32 = 32;
const LONG_PAUSE_MAX: Duration = Duration::from_millis(12);

const LINE_BYTES: RangeInclusive<u64> = 1..=200;
/// Up to the most that the guide calls atomic.
const LARGE_APPEND_BYTES: RangeInclusive<u64> = 1..=1020 << 10;
const LARGE_APPEND_EVERY: u32 = 64;
const FOLLOW_BYTES: u64 = 64 << 10;

/// Among the files of [`Scenario::Locks`].
const CONTENDED: Range<usize> = 0..2;
const HELD: Range<usize> = 2..4;
/// Only the process that has created it removes it.
const LOCK_FILE: &str = "lock";
const NEW_FILE: OFlags = OFlags::RDWR.union(OFlags::CREATE).union(OFlags::EXCL);

pub(super) struct Session {
    burst: Burst,
    process: ProcessId,
    role: Role,
    files: &'static [FilePlan],
    /// A descriptor for each of the files, or none at all.
    kept: Vec<Rc<OpenFile>>,
    /// How far a follower has read.
    position: u64,
    random: StdRng,
    recorder: Recorder,
}

impl Session {
    pub(super) fn new(burst: Burst, process: ProcessId, mount: &Path) -> Self {
        Self {
            burst,
            process,
            role: burst.role(process),
            files: burst.scenario.files(),
            kept: Vec::new(),
            position: 0,
            random: StdRng::seed_from_u64(burst.seed.wrapping_add(process.0.into())),
            recorder: Recorder::new(process, mount.join(burst.directory())),
        }
    }

    pub(super) fn take_calls(&mut self) -> Vec<Call> {
        self.recorder.take_calls()
    }

    /// One process of the mount that writes makes the files.
    pub(super) fn create_files(&mut self) -> Result<()> {
        if self.burst.distance(self.process) != 0 || self.process.rank() != 0 {
            return Ok(());
        }
        for plan in self.files {
            let (file, size) = (self.create(plan.name)?, plan.used().end);
            if size > 0 {
                self.recorder.truncate(&file, size)?;
                self.recorder.write(&file, SMALL.whole())?;
            }
            self.recorder.close(file)?;
        }
        Ok(())
    }

    pub(super) fn open_files(&mut self) -> Result<()> {
        // An append is answered early only if its mount has no other descriptor of the file.
        let is_alone = self.role == Role::Appender && self.burst.scenario == Scenario::Follow;
        if self.role == Role::Idle || is_alone {
            return Ok(());
        }
        for at in 0..self.files.len() {
            let file = self.open(at)?;
            self.kept.push(file);
        }

        if self.role == Role::Namer {
            let file = self.create(&self.own_name("listed"))?;
            self.recorder.close(file)?;
        }
        if self.burst.distance(self.process) == 0 && self.process.rank() == 1 {
            self.try_held_locks()?;
        }
        Ok(())
    }

    /// Makes at least one step.
    pub(super) fn run(&mut self, is_over: &dyn Fn() -> bool) {
        if self.role == Role::Idle {
            return;
        }
        for _ in 0..STEPS_MAX {
            self.attempt(Self::step);
            if is_over() {
                break;
            }

            // A mount whose calls are always under way may always use old names.
            let is_long = self.role == Role::Watcher || self.one_in(LONG_PAUSE_EVERY);
            let longest = if is_long { LONG_PAUSE_MAX } else { PAUSE_MAX };
            thread::sleep(longest.mul_f64(self.random.random()));
        }
        self.attempt(Self::sync_kept);
    }

    /// Once nothing changes any more, one process of each mount looks at everything.
    pub(super) fn finish(&mut self) {
        if self.process.rank() == 0 {
            self.attempt(Self::try_held_locks);
            self.attempt(Self::read_everything);
        }
    }

    fn attempt(&mut self, work: fn(&mut Self) -> Result<()>) {
        let begin = Moment::now();
        if let Err(error) = work(self) {
            self.recorder.note_failure(begin, &error);
        }
    }

    fn step(&mut self) -> Result<()> {
        let at = self.random.random_range(0..self.files.len());
        match self.role {
            Role::Idle => Ok(()),
            Role::Namer => self.contend_for_names(at),
            Role::Replacer => self.replace(),
            Role::Watcher => self.look_up(at),
            Role::Locker => self.use_lock(),
            Role::Writer | Role::Mapper | Role::Appender => self.change(at),
            Role::Reader => self.observe(at),
            Role::LoneReader => {
                let at = self.process.rank() as usize;
                let span = self.files[at].choose_span(&mut self.random);
                self.recorder.read(&self.kept[at], span).map(drop)
            }
            Role::Follower => {
                let span = Span::new(self.position, FOLLOW_BYTES);
                self.position += self.recorder.read(&self.kept[at], span)?;
                Ok(())
            }
            Role::Lister => self.list_with_status(),
        }
    }

    fn contend_for_names(&mut self, at: usize) -> Result<()> {
        match self.random.random_range(0..10) {
            0..2 => {
                let Some(file) = self.recorder.open(LOCK_FILE, NEW_FILE)? else { return Ok(()) };
                self.recorder.close(file)?;
                self.recorder.unlink(LOCK_FILE)
            }
            2..4 => {
                let taken = self.own_name(TOKEN);
                if self.recorder.rename(TOKEN, &taken, None)? {
                    self.recorder.stat(&taken)?;
                    self.recorder.rename(&taken, TOKEN, None)?;
                }
                Ok(())
            }
            4..7 => {
                self.open_and_close(TRANSIENT, OFlags::RDWR | OFlags::CREATE)?;
                self.recorder.unlink(TRANSIENT)
            }
            7 => {
                let renamed = self.own_name("listed");
                self.recorder.list(Some(&renamed)).map(drop)
            }
            _ => self.look_up(at),
        }
    }

    fn replace(&mut self) -> Result<()> {
        match self.random.random_range(0..4) {
            0 => self.open_and_close(TRANSIENT, NEW_FILE),
            1 => self.recorder.unlink(TRANSIENT),
            _ => {
                let name = self.own_name(CURRENT);
                let file = self.create(&name)?;
                let ino = file.ino();
                self.recorder.write(&file, SMALL.whole())?;
                self.recorder.close(file)?;
                self.recorder.rename(&name, CURRENT, Some(ino)).map(drop)
            }
        }
    }

    fn look_up(&mut self, at: usize) -> Result<()> {
        match self.random.random_range(0..6) {
            0 => self.list_with_status(),
            1..3 => self.read_by_name(self.files[at]),
            _ => self.recorder.stat(self.files[at].name),
        }
    }

    /// Touches only locked bytes, on which the judge relies.
    fn use_lock(&mut self) -> Result<()> {
        let at = self.random.random_range(CONTENDED);
        let span = self.files[at].choose_span(&mut self.random);
        let (lock, waits) = (lock_of(at, span, !self.one_in(3)), self.one_in(2));
        let file = self.kept_or_new(at)?;
        if !self.recorder.lock(&file, lock, waits)? {
            return self.release(file);
        }

        let mut outcome = self.recorder.read(&file, span).map(drop);
        if lock.is_exclusive {
            outcome = outcome.and_then(|()| self.recorder.write(&file, span));
        }

        // A closed `flock` ends late, and so excuses all later refusals: only some bursts have
        // one. It may pass to the next descriptor, where a shared one could deadlock.
        let may_close = !lock.is_flock || (lock.is_exclusive && self.burst.seed.is_multiple_of(2));
        let is_new = Rc::strong_count(&file) == 1;
        if !(is_new && may_close && self.one_in(2)) {
            self.recorder.unlock(&file, lock)?;
        }
        outcome.and(self.release(file))
    }

    fn try_held_locks(&mut self) -> Result<()> {
        if self.role == Role::Locker {
            for at in HELD {
                self.recorder.lock(&self.kept[at], lock_of(at, SMALL.whole(), true), false)?;
            }
        }
        Ok(())
    }

    fn change(&mut self, at: usize) -> Result<()> {
        let file = self.kept_or_new(at)?;
        if self.role == Role::Appender {
            let is_large =
                self.burst.scenario == Scenario::Append && self.one_in(LARGE_APPEND_EVERY);
            let lengths = if is_large { LARGE_APPEND_BYTES } else { LINE_BYTES };
            self.recorder.append(&file, self.random.random_range(lengths))?;
        } else {
            let span = self.files[at].choose_span(&mut self.random);
            if self.role == Role::Mapper {
                self.recorder.store(&file, span)?;
                self.recorder.seek(&file, span.start, self.random.random())?;
            } else if self.burst.scenario.truncates() && self.one_in(3) {
                self.recorder.truncate(&file, span.end)?;
            } else {
                self.recorder.write(&file, span)?;
            }
        }

        let is_kept = Rc::strong_count(&file) > 1;
        if is_kept && self.one_in(2) {
            self.recorder.sync(&file)?;
        }
        self.release(file)
    }

    fn observe(&mut self, at: usize) -> Result<()> {
        let span = self.files[at].choose_span(&mut self.random);
        let file = self.kept_or_new(at)?;
        match self.random.random_range(0..10) {
            0 => self.recorder.stat(self.files[at].name),
            1 => self.recorder.size(&file).map(drop),
            2..4 => self.recorder.seek(&file, span.start, self.random.random()),
            // Behind the end of a file, a load would get SIGBUS.
            4..6 if !self.burst.scenario.truncates() => self.recorder.load(&file, span),
            _ => self.recorder.read(&file, span).map(drop),
        }?;
        self.release(file)
    }

    fn list_with_status(&mut self) -> Result<()> {
        self.recorder.list(None)?.iter().try_for_each(|entry| self.recorder.stat(&entry.name))
    }

    fn sync_kept(&mut self) -> Result<()> {
        if self.flags() == OFlags::RDONLY {
            return Ok(());
        }
        self.kept.iter().try_for_each(|file| self.recorder.sync(file))
    }

    /// Reads what the mount has cached, and then what the server has.
    fn read_everything(&mut self) -> Result<()> {
        for (file, plan) in self.kept.clone().iter().zip(self.files) {
            self.read_to_end(file, *plan)?;
            file.drop_pages()?;
            self.read_to_end(file, *plan)?;
        }
        for plan in self.files {
            self.read_by_name(*plan)?;
        }
        self.list_with_status()
    }

    fn read_by_name(&mut self, plan: FilePlan) -> Result<()> {
        let Some(file) = self.recorder.open(plan.name, OFlags::RDONLY)? else { return Ok(()) };
        self.read_to_end(&file, plan)?;
        self.recorder.close(file)
    }

    fn read_to_end(&mut self, file: &OpenFile, plan: FilePlan) -> Result<()> {
        let Span { start, end } = plan.used();
        let end = end.max(self.recorder.size(file)?) + 1;
        self.recorder.read(file, Span { start, end }).map(drop)
    }

    fn flags(&self) -> OFlags {
        match self.role {
            Role::Appender => OFlags::RDWR | OFlags::APPEND,
            Role::Locker | Role::Writer | Role::Mapper => OFlags::RDWR,
            _ => OFlags::RDONLY,
        }
    }

    fn create(&mut self, name: &str) -> Result<OpenFile> {
        self.recorder.open(name, NEW_FILE)?.with_context(|| format!("{name} exists"))
    }

    fn open(&mut self, at: usize) -> Result<Rc<OpenFile>> {
        let (name, flags) = (self.files[at].name, self.flags());
        self.recorder.open(name, flags)?.map(Rc::new).with_context(|| format!("{name} is missing"))
    }

    fn open_and_close(&mut self, name: &str, flags: OFlags) -> Result<()> {
        self.recorder.open(name, flags)?.map_or(Ok(()), |file| self.recorder.close(file))
    }

    fn kept_or_new(&mut self, at: usize) -> Result<Rc<OpenFile>> {
        match self.kept.get(at).cloned() {
            Some(file) if self.one_in(2) => Ok(file),
            _ => self.open(at),
        }
    }

    /// Closes a descriptor, unless it is a kept one.
    fn release(&mut self, file: Rc<OpenFile>) -> Result<()> {
        Rc::into_inner(file).map_or(Ok(()), |file| self.recorder.close(file))
    }

    fn own_name(&self, stem: &str) -> String {
        format!("{stem}-{}", self.process.0)
    }

    fn one_in(&mut self, count: u32) -> bool {
        self.random.random_ratio(1, count)
    }
}

/// A lock of one of the files of [`Scenario::Locks`].
fn lock_of(at: usize, span: Span, is_exclusive: bool) -> Lock {
    let is_flock = !at.is_multiple_of(2);
    Lock { is_flock, is_exclusive, span: if is_flock { Span::onwards(0) } else { span } }
}
