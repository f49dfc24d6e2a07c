//! A host's disk with its file system: names, space, and the faults that it has now.
//!
//! Changes of names become durable in order, as in a journal: all of them with the sync of a
//! directory, and those up to its creation with the sync of a file.

use super::Errno;
use super::file::{File, Version};
use libc::c_int;
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;
use std::rc::Rc;
use std::time::Duration;

pub(crate) const CAPACITY: u64 = 8 << 30;

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) struct InodeId(pub(crate) usize);

impl InodeId {
    /// It stands for every directory.
    pub(crate) const DIRECTORY: Self = Self(0);
}

/// What a power cut loses of the changes that are not durable.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Loss {
    Nothing,
    All,
    /// Each page has one of its versions.
    Pages,
    /// Each sector has one of its versions.
    Torn,
}

impl Loss {
    /// How many of so many changes are kept.
    pub(super) fn kept_of(self, changes: usize, random: &mut SmallRng) -> usize {
        match self {
            Self::Nothing => changes,
            Self::All => 0,
            Self::Pages | Self::Torn => random.random_range(0..=changes),
        }
    }
}

/// What is wrong with a disk now.
#[derive(Clone, Copy, Default)]
pub(crate) struct DiskFaults {
    /// Each request takes up to so much longer.
    pub(crate) slowness: Duration,
    pub(crate) hangs: bool,
    /// The probability that a request fails with EIO.
    pub(crate) errors: f64,
    /// Another program has taken so much space.
    pub(crate) taken_bytes: u64,
}

/// What a disk was asked so far. It shows whether a fault has had an effect.
#[derive(Clone, Copy, Default)]
pub(crate) struct DiskCounts {
    pub(crate) requests: u64,
    /// With EIO.
    pub(crate) failed: u64,
    /// With ENOSPC.
    pub(crate) refused: u64,
}

/// Requests to some files wait, while all others pass them. A text in their paths names the files.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Stall {
    pub(crate) files: &'static str,
    /// Writes of these files pass too.
    pub(crate) only_syncs: bool,
    /// The stall begins with a request whose path has this text, or with such a line of the trace.
    pub(crate) trigger: &'static str,
    /// How many triggers still pass before that.
    pub(crate) countdown: u32,
    pub(crate) has_begun: bool,
}

impl Stall {
    /// Notes the path of a request, or a line. Returns whether the stall begins with it.
    pub(crate) fn begins_with(&mut self, what: &str) -> bool {
        if self.has_begun || !what.contains(self.trigger) {
            return false;
        }
        self.has_begun = self.countdown == 0;
        self.countdown = self.countdown.saturating_sub(1);
        self.has_begun
    }

    pub(crate) fn holds(&self, path: &str, is_sync: bool) -> bool {
        self.has_begun && path.contains(self.files) && (is_sync || !self.only_syncs)
    }
}

/// Carries out a write in its own way. It gets the path, the file, the offset and the data.
pub(crate) type FaultyWrite = Box<dyn FnMut(&str, &mut File, u64, &[u8])>;

/// By whole path.
type Names = BTreeMap<Rc<str>, InodeId>;

pub(crate) struct Disk {
    pub(crate) random: SmallRng,
    /// The longest time of a request, without faults.
    pub(crate) latency_max: Duration,
    pub(crate) faults: DiskFaults,
    pub(crate) counts: DiskCounts,
    /// The next direct write to a file whose path contains this text goes to another place in it,
    /// from this offset on.
    pub(crate) misdirects: Option<(&'static str, u64)>,
    /// It takes the writes to the files whose paths contain this text.
    pub(crate) faulty_write: Option<(&'static str, FaultyWrite)>,
    /// The next request waits until this time, while others pass it.
    pub(crate) stuck_until: Option<Duration>,
    pub(crate) stall: Option<Stall>,
    names: Names,
    /// The names before each change that is not durable.
    earlier: VecDeque<Names>,
    inodes: Vec<File>,
}

fn parent_of(path: &str) -> &str {
    path.rsplit_once('/').map_or("", |(parent, _)| parent)
}

fn is_within(path: &str, top: &str) -> bool {
    path.strip_prefix(top).is_some_and(|rest| rest.is_empty() || rest.starts_with('/'))
}

impl Disk {
    pub(super) fn new(seed: u64) -> Self {
        Self {
            random: SmallRng::seed_from_u64(seed),
            latency_max: Duration::from_micros(200),
            faults: DiskFaults::default(),
            counts: DiskCounts::default(),
            misdirects: None,
            faulty_write: None,
            stuck_until: None,
            stall: None,
            names: Names::from([("".into(), InodeId::DIRECTORY)]),
            earlier: VecDeque::new(),
            inodes: vec![File::default()],
        }
    }

    /// A disk without faults that has only what is durable on this one.
    pub(crate) fn durable_copy(&self) -> Self {
        let (names, earlier) = (self.names.clone(), self.earlier.clone());
        let mut copy = Self { names, earlier, inodes: self.inodes.clone(), ..Self::new(0) };
        copy.cut_power(Loss::All);
        copy
    }

    /// Replaces all files by those of a copy. Requests that are under way still find the old ones.
    pub(crate) fn put_back(&mut self, copy: Self) {
        let first = self.inodes.len();
        let moved = |inode: InodeId| {
            if inode == InodeId::DIRECTORY { inode } else { InodeId(first + inode.0) }
        };
        self.names = copy.names.into_iter().map(|(path, inode)| (path, moved(inode))).collect();
        self.inodes.extend(copy.inodes);
        self.earlier.clear();
    }

    /// Makes a durable file, and the directories above it.
    pub(crate) fn install(&mut self, path: &str, content: &[u8]) {
        self.inodes.push(File::default());
        let inode = InodeId(self.inodes.len() - 1);
        self.file(inode).damage(0, content);
        for names in self.earlier.iter_mut().chain([&mut self.names]) {
            let above =
                path.match_indices('/').map(|(at, _)| (path[..at].into(), InodeId::DIRECTORY));
            names.extend(above.chain([(path.into(), inode)]));
        }
    }

    /// Removes a directory with all that it has, for good.
    pub(crate) fn wipe(&mut self, top: &str) {
        self.names.retain(|path, _| !is_within(path, top));
        self.earlier.clear();
    }

    pub(crate) fn file(&mut self, inode: InodeId) -> &mut File {
        &mut self.inodes[inode.0]
    }

    pub(crate) fn write(&mut self, path: &str, inode: InodeId, at: u64, data: &[u8]) {
        let file = &mut self.inodes[inode.0];
        match &mut self.faulty_write {
            Some((text, write)) if path.contains(*text) => write(path, file, at, data),
            _ => file.write(at, data),
        }
    }

    pub(crate) fn find(&self, path: &str) -> Result<InodeId, Errno> {
        self.names.get(path).copied().ok_or(libc::ENOENT)
    }

    /// The files whose paths contain a text.
    pub(crate) fn files_with(&self, text: &str) -> Vec<(Rc<str>, InodeId)> {
        let all = self.names.clone().into_iter();
        all.filter(|(path, inode)| path.contains(text) && *inode != InodeId::DIRECTORY).collect()
    }

    /// The names in a directory.
    pub(crate) fn list(&self, dir: &str) -> Vec<(String, InodeId)> {
        let within =
            self.names.iter().filter(|(path, _)| !path.is_empty() && parent_of(path) == dir);
        within.map(|(path, inode)| (path[dir.len() + 1..].to_owned(), *inode)).collect()
    }

    pub(crate) fn free_bytes(&self) -> u64 {
        let used = self.names.values().map(|inode| self.inodes[inode.0].allocated_bytes());
        CAPACITY.saturating_sub(used.sum::<u64>() + self.faults.taken_bytes)
    }

    /// Checks that there is space to write a range of a file.
    pub(crate) fn ensure_room(&mut self, inode: InodeId, range: Range<u64>) -> Result<(), Errno> {
        let missing = self.inodes[inode.0].missing_bytes(range);
        if missing > 0 && missing > self.free_bytes() {
            self.counts.refused += 1;
            return Err(libc::ENOSPC);
        }
        Ok(())
    }

    /// As open(2).
    pub(crate) fn open(&mut self, path: &str, flags: c_int) -> Result<InodeId, Errno> {
        let has = |wanted| flags & wanted == wanted;
        let new = InodeId(self.inodes.len());
        let inode = match self.find(path) {
            Ok(_) if has(libc::O_TMPFILE) => new,
            Ok(_) if has(libc::O_CREAT | libc::O_EXCL) => return Err(libc::EEXIST),
            Ok(InodeId::DIRECTORY) if flags & libc::O_ACCMODE != 0 => return Err(libc::EISDIR),
            Ok(InodeId::DIRECTORY) => InodeId::DIRECTORY,
            Ok(_) if has(libc::O_DIRECTORY) => return Err(libc::ENOTDIR),
            Err(_) if has(libc::O_CREAT) => self.link(path, new).map(|()| new)?,
            found => found?,
        };

        if inode == new {
            self.inodes.push(File::default());
        } else if has(libc::O_TRUNC) {
            self.file(inode).resize(0);
        }
        Ok(inode)
    }

    /// Adds a name for a file, or makes a directory.
    pub(crate) fn link(&mut self, path: &str, inode: InodeId) -> Result<(), Errno> {
        if self.find(path).is_ok() {
            return Err(libc::EEXIST);
        }
        if self.find(parent_of(path))? != InodeId::DIRECTORY {
            return Err(libc::ENOTDIR);
        }
        self.change_names().insert(path.into(), inode);
        Ok(())
    }

    pub(crate) fn remove(&mut self, path: &str, is_directory: bool) -> Result<(), Errno> {
        match (self.find(path)? == InodeId::DIRECTORY, is_directory) {
            (true, false) => return Err(libc::EISDIR),
            (false, true) => return Err(libc::ENOTDIR),
            (true, true) if !self.list(path).is_empty() => return Err(libc::ENOTEMPTY),
            _ => {}
        }
        self.change_names().remove(path);
        Ok(())
    }

    pub(crate) fn rename(&mut self, from: &str, to: &str) -> Result<(), Errno> {
        self.find(from).and(self.find(parent_of(to)))?;
        if !self.list(to).is_empty() {
            return Err(libc::ENOTEMPTY);
        }

        let names = self.change_names();
        let moved: Vec<_> = names.extract_if(.., |path, _| is_within(path, from)).collect();
        for (path, inode) in moved {
            names.insert(format!("{to}{}", &path[from.len()..]).into(), inode);
        }
        Ok(())
    }

    fn change_names(&mut self) -> &mut Names {
        self.earlier.push_back(self.names.clone());
        &mut self.names
    }

    /// Makes a file durable as it was in `version`, or a directory as it is now.
    pub(crate) fn sync(&mut self, inode: InodeId, version: Version) {
        let is_named = |names: &Names| names.values().any(|named| *named == inode);
        if inode == InodeId::DIRECTORY {
            self.earlier.clear();
        } else if is_named(&self.names) {
            while self.earlier.pop_front_if(|names| !is_named(names)).is_some() {}
        }
        self.file(inode).sync(0..u64::MAX, version);
    }

    /// Returns how many pages were not durable.
    pub(super) fn cut_power(&mut self, loss: Loss) -> usize {
        let kept = loss.kept_of(self.earlier.len(), &mut self.random);
        if let Some(names) = std::mem::take(&mut self.earlier).remove(kept) {
            self.names = names;
        }
        self.names.values().map(|it| self.inodes[it.0].cut_power(loss, &mut self.random)).sum()
    }
}
