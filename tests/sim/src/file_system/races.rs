//! What all mounts compete for: new names, a counter behind a lock, and the end of a log. Each must
//! have one winner, and keep it. Directories are also moved into one another, for the checker.

use super::registration::{Anomalies, Registration};
use super::system_calls::{Program, link};
use crate::plan::{chance, draw, one_of};
use crate::{coverage, trace};
use spline_fileclient::WaitFor;
use spline_files::{Change, Errno, FileType, Ino, LockFamily, LockType, RenameMode};
use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

/// Of a record of the log, which repeats its number. Some records lie in two blocks.
const RECORD_WORDS: usize = 13;

/// What has one value for ever.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) enum Key {
    /// The inode with this name.
    Name(u64),
    /// The attempt that has raised the counter to this.
    Count(u64),
    /// The record at this place of the log.
    Place(usize),
    /// The append of this record has returned. Its value is the record.
    Record(u64),
}

#[derive(Clone)]
pub(super) struct Claim {
    value: u64,
    by: Rc<Registration>,
}

pub(super) type Claims = BTreeMap<Key, Claim>;

pub(super) struct Races {
    pub(super) claims: RefCell<Claims>,
    anomalies: Rc<Anomalies>,
    names: Ino,
    counter: Ino,
    log: Ino,
    moved: [Ino; 2],
    family: LockFamily,
    next_name: Cell<u64>,
    /// How often each name has been tried.
    tries: RefCell<BTreeMap<u64, u32>>,
    last_attempt: Cell<u64>,
}

fn number_in(bytes: &[u8]) -> u64 {
    bytes.first_chunk().copied().map_or(0, u64::from_le_bytes)
}

impl Races {
    pub(super) async fn create(
        program: &Program,
        anomalies: &Rc<Anomalies>,
    ) -> Result<Self, Errno> {
        let make = async |name, file_type| program.make(&link(Ino::ROOT, name), file_type).await;
        let races = Self {
            claims: RefCell::default(),
            anomalies: Rc::clone(anomalies),
            names: make("names", FileType::Directory).await?,
            counter: make("counter", FileType::Regular).await?,
            log: make("log", FileType::Regular).await?,
            moved: [make("0", FileType::Directory).await?, make("1", FileType::Directory).await?],
            family: one_of(&[LockFamily::Fcntl, LockFamily::Flock]),
            next_name: Cell::new(0),
            tries: RefCell::default(),
            last_attempt: Cell::new(0),
        };
        program.sync().await.map(|()| races)
    }

    pub(super) async fn step(&self, program: &Program) -> Result<(), Errno> {
        self.last_attempt.update(|last| last + 1);
        let attempt = self.last_attempt.get();
        match draw(0..10) {
            0..3 => self.take_name(program, attempt).await,
            3 | 4 => self.count(program, attempt).await,
            5..9 => self.append(program, attempt).await,
            _ => self.move_directory(program).await,
        }
    }

    fn claim(&self, program: &Program, key: Key, value: u64) {
        let (mut claims, by) = (self.claims.borrow_mut(), &program.registration);
        let new = || Claim { value, by: Rc::clone(by) };
        let first = claims.entry(key).or_insert_with(new);
        if first.by.is_lost.get() {
            *first = new();
        } else if first.value != value {
            let (host, Claim { value: other, by: first }) = (&by.host, &*first);
            let text = format!("{key:?} is {other} for {}, and {value} for {host}", first.host);
            self.anomalies.add("atomicity", text, &[first, by]);
        }
    }

    async fn take_name(&self, program: &Program, attempt: u64) -> Result<(), Errno> {
        let number = self.next_name.get();
        *self.tries.borrow_mut().entry(number).or_default() += 1;

        let name = link(self.names, number);
        let taken = if chance(0.5) {
            program.create(&name).await.map(|file| file.ino)
        } else {
            let own = link(self.names, format!("attempt{attempt}"));
            let ino = program.make(&own, FileType::Regular).await?;
            let rename =
                Change::Rename { from: own, to: name.clone(), mode: RenameMode::NoReplace };
            let change = if chance(0.5) { rename } else { Change::Link { ino, link: name } };
            program.change(change).await.map(|()| ino)
        };

        self.next_name.update(|next| next.max(number + 1));
        match taken {
            Err(Errno::Exists) if self.tries.borrow()[&number] > 1 => {
                coverage::add("check.lost_race", 1)
            }
            taken => self.claim(program, Key::Name(number), taken?.0),
        }
        Ok(())
    }

    async fn count(&self, program: &Program, attempt: u64) -> Result<(), Errno> {
        let file = program.open(self.counter).await?;
        file.lock(self.family, LockType::Exclusive).await?;
        let count = number_in(&file.read().await?) + 1;
        file.write(Some(0), &count.to_le_bytes(), WaitFor::Slot).await?;
        if chance(0.5) {
            file.lock(self.family, LockType::Unlocked).await?;
        }
        file.close().await?;

        self.claim(program, Key::Count(count), attempt);
        coverage::add("check.locked_count", 1);
        Ok(())
    }

    async fn append(&self, program: &Program, record: u64) -> Result<(), Errno> {
        let file = program.open(self.log).await?;
        let wait_for = one_of(&[WaitFor::Slot, WaitFor::Server]);
        file.write(None, &record.to_le_bytes().repeat(RECORD_WORDS), wait_for).await?;
        file.close().await?;
        self.claim(program, Key::Record(record), record);

        for (place, record) in self.read_log(program).await?.into_iter().enumerate() {
            self.claim(program, Key::Place(place), record);
        }
        Ok(())
    }

    async fn read_log(&self, program: &Program) -> Result<Vec<u64>, Errno> {
        let log = program.open(self.log).await?.read().await?;
        let mut seen = BTreeSet::new();
        let checked = log.chunks(RECORD_WORDS * size_of::<u64>()).map(|bytes| {
            let record = number_in(bytes);
            let is_known = (1..=self.last_attempt.get()).contains(&record);
            if !is_known || bytes != record.to_le_bytes().repeat(RECORD_WORDS) {
                trace::violation("data_before_record", format!("the log has {bytes:?}"));
            }
            if !seen.insert(record) {
                trace::violation("change_once", format!("the log has record {record} twice"));
            }
            record
        });
        Ok(checked.collect())
    }

    async fn move_directory(&self, program: &Program) -> Result<(), Errno> {
        let which = draw(0..self.moved.len());
        let (outside, inside) = (link(Ino::ROOT, which), link(self.moved[1 - which], which));
        let (from, to) = one_of(&[(&outside, &inside), (&inside, &outside)]);
        match program.rename(from, to, RenameMode::Replace).await {
            // It is there already, or the other is inside of it.
            Err(Errno::NotFound | Errno::Invalid) => Ok(()),
            moved => moved,
        }
    }

    /// Checks that a file system has all that was claimed.
    pub(super) async fn check(&self, program: &Program, claims: &Claims) -> Result<(), Errno> {
        let log = self.read_log(program).await?;
        let count = number_in(&program.open(self.counter).await?.read().await?);
        let names = program.list(self.names).await?.into_iter();
        let names = BTreeMap::from_iter(names.map(|it| (it.name, it.found.attributes.ino.0)));

        for (key, Claim { value, by }) in claims {
            let is_there = match *key {
                Key::Name(name) => names.get(name.to_string().as_bytes()) == Some(value),
                Key::Count(reached) => count >= reached,
                Key::Place(place) => log.get(place) == Some(value),
                Key::Record(record) => log.contains(&record),
            };
            if !is_there {
                let text = format!("{} lacks {key:?} of {}", program.mount.host, by.host);
                self.anomalies.add("kept_until_durable", text, &[by]);
            }
        }
        Ok(())
    }
}
