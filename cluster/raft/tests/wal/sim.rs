//! A disk in memory that can lose power in the middle of a write, run full, have bad sectors, and
//! fail.

use spline_types::lock::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::ops::Range;
use std::sync::Arc;

use prometheus_client::registry::Registry;
use spline_raft::WalConfig;
use spline_raft::wal::disk::{Disk, DiskFile};
use spline_raft::wal::{RecoveredLogs, Wal, WalError};
use spline_types::{ClusterLevel, Level};

const HEADER_BYTES: usize = 4096;

/// Small segments, so that a few records are enough to fill and recycle them.
pub(crate) fn config() -> WalConfig {
    WalConfig {
        segment_bytes: 16 << 10,
        spare_segments: 2,
        limit_bytes: 64 << 10,
        max_bytes: 64 << 20,
        cache_bytes: 8 << 10,
        queue_bytes: 64 << 20,
        batch_bytes: 8 << 10,
        retry: std::time::Duration::from_millis(5),
        seal_after: None,
        level: ClusterLevel::new(Level::SEEDED_CHECKSUMS),
        ..WalConfig::default()
    }
}

/// As [`config`], in a cluster of this level, with room for some batches of large sectors.
pub(crate) fn config_at(level: Level) -> WalConfig {
    let level = ClusterLevel::new(level);
    WalConfig { level, segment_bytes: 64 << 10, limit_bytes: 256 << 10, ..config() }
}

pub(crate) fn open(disk: &SimDisk, config: WalConfig) -> Result<(Wal, RecoveredLogs), WalError> {
    Wal::open_on(Arc::new(disk.clone()), config, &mut Registry::default())
}

/// Opens a log on an empty disk.
pub(crate) fn empty_log() -> (SimDisk, Wal) {
    let disk = SimDisk::new(Image::new());
    let (wal, _) = open(&disk, config()).unwrap();
    (disk, wal)
}

/// The content of all files.
pub(crate) type Image = BTreeMap<String, Vec<u8>>;

#[derive(Default)]
struct Power {
    image: Image,
    /// Number of durable operations before the power fails, and which sectors of the last one still
    /// reach the disk (bit n of the mask: sectors n, n + 64, …).
    cut: Option<(u64, u64)>,
    off: bool,
    /// The number of files for which there is room.
    room: usize,
    fail_next_write: bool,
    /// The files whose header is only in a cache.
    unsynced_headers: BTreeSet<String>,
    /// Bytes of a sector.
    sector: usize,
    /// Bytes of a file that cannot be read until they are written.
    bad: Option<(String, Range<usize>)>,
}

#[derive(Clone)]
pub(crate) struct SimDisk(Arc<Mutex<Power>>);

impl SimDisk {
    pub(crate) fn new(image: Image) -> SimDisk {
        SimDisk::with_sector(image, 512)
    }

    /// A disk that refuses reads and writes of less than `sector` bytes.
    pub(crate) fn with_sector(image: Image, sector: usize) -> SimDisk {
        SimDisk(Arc::new(Mutex::new(Power { image, sector, room: usize::MAX, ..Power::default() })))
    }

    pub(crate) fn make_unreadable(&self, name: &str, bytes: Range<usize>) {
        self.0.lock().bad = Some((name.to_owned(), bytes));
    }

    /// What a power cut would leave.
    pub(crate) fn image(&self) -> Image {
        let power = self.0.lock();
        let mut image = power.image.clone();
        for (_, file) in image.iter_mut().filter(|(name, _)| power.unsynced_headers.contains(*name))
        {
            file[..HEADER_BYTES].fill(0);
        }
        image
    }

    /// As if the process had been killed before it synced the headers of its segments without
    /// batches. Returns how many those are.
    pub(crate) fn unsync_spare_headers(&self) -> usize {
        let power = &mut *self.0.lock();
        let spare = power.image.iter().filter(|(_, file)| file[HEADER_BYTES] == 0);
        power.unsynced_headers = spare.map(|(name, _)| name.clone()).collect();
        power.unsynced_headers.len()
    }

    pub(crate) fn cut_power(&self, after: u64, mask: u64) {
        self.0.lock().cut = Some((after, mask));
    }

    pub(crate) fn is_off(&self) -> bool {
        self.0.lock().off
    }

    pub(crate) fn set_room(&self, files: usize) {
        self.0.lock().room = files;
    }

    /// Waits until the preparer has made its spare segments, so that the next write comes from the
    /// committer.
    pub(crate) fn settle(&self) {
        let spare = config().spare_segments as usize;
        let ready = |image: &Image| image.values().filter(|bytes| bytes[0] != 0).count() > spare;
        while !ready(&self.image()) {
            std::thread::yield_now();
        }
    }

    /// Writes a file durably. Returns false if the power fails.
    pub(crate) fn store(&self, name: &str, bytes: &[u8]) -> bool {
        let mut power = self.0.lock();
        let Ok(torn) = power.step() else { return false };
        let length = if torn.is_some() { bytes.len() / 2 } else { bytes.len() };
        power.image.insert(name.to_owned(), bytes[..length].to_vec());
        torn.is_none()
    }

    /// Removes a file, if there is power.
    pub(crate) fn forget(&self, name: &str) {
        let mut power = self.0.lock();
        if !power.off {
            power.image.remove(name);
        }
    }

    pub(crate) fn flip(&self, name: &str, offset: usize) {
        self.0.lock().image.get_mut(name).unwrap()[offset] ^= 1;
    }

    pub(crate) fn fail_next_write(&self) {
        self.0.lock().fail_next_write = true;
    }
}

fn no_power() -> io::Error {
    io::Error::other("no power")
}

impl Power {
    /// Checks the alignment of an access, and returns whether it meets the bad sectors.
    fn meets_bad(&self, name: &str, offset: u64, length: usize) -> bool {
        let start = offset as usize;
        assert!(start.is_multiple_of(self.sector) && length.is_multiple_of(self.sector));
        let meets = |bad: &Range<usize>| bad.start < start + length && start < bad.end;
        self.bad.as_ref().is_some_and(|(file, bad)| file == name && meets(bad))
    }

    /// Counts a durable operation. Returns `Some(mask)` if the power fails during it.
    fn step(&mut self) -> io::Result<Option<u64>> {
        if self.off {
            return Err(no_power());
        }
        match &mut self.cut {
            Some((0, mask)) => {
                self.off = true;
                Ok(Some(*mask))
            }
            Some((left, _)) => {
                *left -= 1;
                Ok(None)
            }
            None => Ok(None),
        }
    }
}

impl Disk for SimDisk {
    fn sector(&self) -> usize {
        self.0.lock().sector
    }

    fn list(&self) -> io::Result<Vec<String>> {
        Ok(self.0.lock().image.keys().cloned().collect())
    }

    fn open(&self, name: &str) -> io::Result<Arc<dyn DiskFile>> {
        let bytes = self.0.lock().image.get(name).ok_or(io::ErrorKind::NotFound)?.len() as u64;
        Ok(Arc::new(SimFile { disk: self.clone(), name: name.to_owned(), bytes }))
    }

    fn create(
        &self,
        name: &str,
        bytes: u64,
        _: &dyn Fn() -> bool,
    ) -> io::Result<Arc<dyn DiskFile>> {
        let mut power = self.0.lock();
        if power.image.len() >= power.room {
            return Err(io::ErrorKind::StorageFull.into());
        }
        assert!(!power.image.contains_key(name), "created twice: {name}");
        let torn = power.step()?;
        let length = if torn.is_some() { bytes / 3 } else { bytes };
        power.image.insert(name.to_owned(), vec![0; length as usize]);
        match torn {
            Some(_) => Err(no_power()),
            None => Ok(Arc::new(SimFile { disk: self.clone(), name: name.to_owned(), bytes })),
        }
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        let mut power = self.0.lock();
        match power.step()? {
            Some(_) => Err(no_power()),
            None => power.image.remove(name).map(drop).ok_or(io::ErrorKind::NotFound.into()),
        }
    }
}

struct SimFile {
    disk: SimDisk,
    name: String,
    bytes: u64,
}

impl DiskFile for SimFile {
    fn bytes(&self) -> u64 {
        self.bytes
    }

    fn read_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<()> {
        let power = self.disk.0.lock();
        if power.meets_bad(&self.name, offset, buffer.len()) {
            return Err(nix::errno::Errno::EIO.into());
        }
        let file = power.image.get(&self.name).ok_or(io::ErrorKind::NotFound)?;
        let part = file
            .get(offset as usize..offset as usize + buffer.len())
            .ok_or(io::ErrorKind::UnexpectedEof)?;
        buffer.copy_from_slice(part);
        Ok(())
    }

    fn write_durable(&self, bytes: &[u8], offset: u64) -> io::Result<()> {
        assert!(bytes.as_ptr().addr().is_multiple_of(4096));
        let mut power = self.disk.0.lock();
        if power.meets_bad(&self.name, offset, bytes.len()) {
            power.bad = None;
        }
        let torn = power.step()?;
        if std::mem::take(&mut power.fail_next_write) {
            return Err(io::Error::other("medium error"));
        }
        if offset == 0 {
            power.unsynced_headers.remove(&self.name);
        }

        let file = power.image.get_mut(&self.name).ok_or(io::ErrorKind::NotFound)?;
        for (at, sector) in bytes.chunks(512).enumerate() {
            if torn.is_none_or(|mask| mask >> (at % 64) & 1 == 1) {
                let start = offset as usize + at * 512;
                file[start..start + 512].copy_from_slice(sector);
            }
        }
        torn.map_or(Ok(()), |_| Err(no_power()))
    }
}
