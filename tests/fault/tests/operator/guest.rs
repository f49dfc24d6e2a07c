//! Guests that write and read all the time, and compare with the model.

use crate::model::{BLOCKS, Content, Disk};
use crate::site::Disks;
use anyhow::{Context, anyhow, ensure};
use spline_fault::free_space::FreeSpace;
use spline_fault::nvme_load::optimized;
use spline_fault::retry;
use spline_fault::shared_file::SharedFile;
use spline_fault::workload::RECOVERY_LIMIT;
use spline_harness::nbd::{Connection, Kind, errno};
use spline_harness::nvme::{Command, Controller, Path};
use spline_harness::virtio::{OpenOptions, VirtioDisk};
use spline_harness::wait_until;
use std::sync::Arc;
use std::sync::atomic::Ordering::SeqCst;
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

const BLOCK_BYTES: usize = 4096;
/// Between two blocks, so that a move has several parts to copy, and coding has whole rows.
pub(crate) const STRIDE: u64 = 64 << 10;
const PAUSE: Duration = Duration::from_millis(10);
/// Without coding, guests use only the first blocks, so that they often meet the same one.
const BUSY_BLOCKS: usize = 32;
/// With coding, most writes go to the first 512 KiB, the unit in which data becomes cold.
const HOT_BLOCKS: usize = 8;
/// The chance of a write to go anywhere: enough to have stripes replaced again and again.
const SCATTER_CHANCE: f64 = 0.1;
/// The share of an empty disk that is written at once. The rest are holes in its stripe.
const FILLED_SHARE: f64 = 0.9;
/// The share of the blocks that change before an overwrite, or by a diff.
const CHANGED_SHARE: f64 = 0.5;
/// The status of NVMe for a write without space.
const CAPACITY_EXCEEDED: u16 = 0x81;

/// No two writes of a run have the same.
static NEXT_STAMP: AtomicU64 = AtomicU64::new(1);
/// How many blocks were compared with the model.
pub(crate) static CHECKED: AtomicU64 = AtomicU64::new(0);

/// Where a guest finds its disk.
#[derive(Clone, Debug)]
pub(crate) enum Address {
    Nbd(std::path::PathBuf),
    Vhost(std::path::PathBuf),
    Nvme(Path),
    Mount { mds: std::net::SocketAddr, name: String },
}

impl Address {
    pub(crate) fn is_socket(&self) -> bool {
        matches!(self, Self::Nbd(_) | Self::Vhost(_))
    }
}

enum Device {
    Nbd(Connection),
    Vhost(VirtioDisk),
    Nvme(Path, Option<Controller>),
    File(SharedFile),
}

impl Device {
    fn open(address: &Address) -> anyhow::Result<Self> {
        let options =
            OpenOptions { queues: 1, queue_size: 16, read_only: false, memory: BLOCK_BYTES };
        Ok(match address {
            Address::Nbd(socket) => Self::Nbd(Connection::open(socket, "", RECOVERY_LIMIT)?),
            Address::Vhost(socket) => Self::Vhost(VirtioDisk::open(socket, options)?),
            Address::Nvme(path) => Self::Nvme(path.clone(), None),
            Address::Mount { mds, name } => Self::File(SharedFile::mount(*mds, name)?),
        })
    }

    fn close(self) -> anyhow::Result<()> {
        if let Self::File(file) = self { file.unmount() } else { Ok(()) }
    }

    /// Writes a block, or reads it into `data`. Returns false if there may be no space for that.
    fn transfer(&mut self, block: usize, data: &mut [u8], writes: bool) -> anyhow::Result<bool> {
        let (offset, length) = (block as u64 * STRIDE, BLOCK_BYTES as u32);
        match self {
            Self::File(file) if writes => file.write_if_room(offset, data),
            Self::File(file) => file.read(offset, data).map(|()| true),
            Self::Nbd(nbd) if writes => {
                let (error, _) = nbd.call(Kind::Write, offset, length, data)?;
                ensure!(matches!(error, 0 | errno::ENOSPC), "the write has failed: errno={error}");
                Ok(error == 0)
            }
            Self::Nbd(nbd) => {
                data.copy_from_slice(&nbd.read(offset, length)?);
                Ok(true)
            }
            Self::Vhost(disk) => {
                let (buffer, mut answers) = (disk.buffer(0, &[BLOCK_BYTES])?, Vec::new());
                disk.fill(0, data)?;
                (if writes { VirtioDisk::write } else { VirtioDisk::read })(
                    disk, 0, offset, &buffer, 0,
                );
                disk.reap(0, 1, RECOVERY_LIMIT, &mut answers)?;
                disk.take(0, data)?;
                // Virtio has one status for all errors.
                Ok(answers.iter().all(|it| it.result == 0))
            }
            // As Linux does, it repeats a command until a portal takes it.
            Self::Nvme(path, controller) => retry("a portal", || {
                let mut connected =
                    controller.take().map_or_else(|| optimized(std::slice::from_ref(path)), Ok)?;
                let command = Command::io(if writes { 1 } else { 2 }, offset, BLOCK_BYTES);
                let status = connected.io.call(command, data)?.status;
                ensure!(matches!(status, 0 | CAPACITY_EXCEEDED), "status={status:#x}");
                *controller = Some(connected);
                Ok(status == 0)
            }),
        }
    }

    fn read(&mut self, block: usize) -> anyhow::Result<Vec<u8>> {
        let mut data = vec![0; BLOCK_BYTES];
        ensure!(self.transfer(block, &mut data, false)?, "a read has failed: block={block}");
        Ok(data)
    }

    fn check(&mut self, block: usize, content: &Content) -> anyhow::Result<()> {
        let data = self.read(block)?;
        CHECKED.fetch_add(1, SeqCst);
        let (found, expected) = (u64::from_le_bytes(data[..8].try_into()?), content.stamps[block]);
        ensure!(
            data == bytes(expected),
            "wrong data: block={block} stamp={found} expected={expected}"
        );
        Ok(())
    }

    fn check_all(&mut self, content: &Content) -> anyhow::Result<()> {
        ensure!(content.is_file_system == matches!(self, Self::File(_)), "it is of the other kind");
        (0..BLOCKS).try_for_each(|block| self.check(block, content))
    }

    /// Thinly written data is never coded.
    fn fill_if_empty(&mut self, content: &mut Content, space: &FreeSpace) -> anyhow::Result<()> {
        if content.stamps != [0; BLOCKS] {
            return Ok(());
        }
        let mut blocks = (0..BLOCKS).filter(|_| rand::random_bool(FILLED_SHARE));
        blocks.try_for_each(|block| self.write(block, content, space))
    }

    fn work(&mut self, disk: &Disk, disks: Disks, free_space: &FreeSpace) -> anyhow::Result<()> {
        let (written, read) = match disks.are_coded() {
            true if rand::random_bool(SCATTER_CHANCE) => (BLOCKS, BLOCKS),
            true => (HOT_BLOCKS, BLOCKS),
            false => (BUSY_BLOCKS, BUSY_BLOCKS),
        };
        let mut content = disk.lock();
        self.write(rand::random_range(0..written), &mut content, free_space)?;
        self.check(rand::random_range(0..read), &content)
    }

    fn write(
        &mut self,
        block: usize,
        content: &mut Content,
        free_space: &FreeSpace,
    ) -> anyhow::Result<()> {
        let (stamp, sent) = (NEXT_STAMP.fetch_add(1, SeqCst), Instant::now());
        let is_written = self.transfer(block, &mut bytes(stamp), true)?;
        ensure!(
            is_written || free_space.excuses(sent),
            "a write has failed although there is room"
        );

        // An earlier attempt of a refused write may have taken effect.
        if is_written || self.read(block)? == bytes(stamp) {
            content.stamps[block] = stamp;
        }
        Ok(())
    }
}

pub(crate) fn bytes(stamp: u64) -> Vec<u8> {
    stamp.to_le_bytes().repeat(BLOCK_BYTES / size_of::<u64>())
}

/// Compares all of an export with the model.
pub(crate) fn verify(address: &Address, content: &Content) -> anyhow::Result<()> {
    let mut device = Device::open(address)?;
    device.check_all(content)?;
    device.close()
}

/// Which of these contents an export has. A mixture is an error.
pub(crate) fn identify(address: &Address, allowed: &[Content]) -> anyhow::Result<Content> {
    let (mut device, mut errors) = (Device::open(address)?, Vec::new());
    for content in allowed {
        match device.check_all(content) {
            Ok(()) => return device.close().map(|()| *content),
            Err(error) => errors.push(format!("{error:#}")),
        }
    }
    Err(anyhow!("it has none of the contents that it may have: {errors:?}"))
}

fn blocks_to_change() -> impl Iterator<Item = usize> {
    (0..BLOCKS).filter(|_| rand::random_bool(CHANGED_SHARE))
}

/// This content with new stamps all over the disk.
pub(crate) fn changed(content: &Content) -> Content {
    let mut changed = *content;
    blocks_to_change().for_each(|block| changed.stamps[block] = NEXT_STAMP.fetch_add(1, SeqCst));
    changed
}

/// Writes new stamps all over an export.
pub(crate) fn rewrite(
    address: &Address,
    content: &mut Content,
    free_space: &FreeSpace,
) -> anyhow::Result<()> {
    let mut device = Device::open(address)?;
    blocks_to_change().try_for_each(|block| device.write(block, content, free_space))?;
    device.close()
}

/// A running guest.
pub(crate) struct Guest {
    /// The name by which it was exported.
    pub(crate) name: String,
    pub(crate) host: usize,
    pub(crate) address: Address,
    pub(crate) disk: Disk,
    rounds: Arc<AtomicU64>,
    stops: Arc<AtomicBool>,
    thread: Option<JoinHandle<anyhow::Result<()>>>,
}

impl Guest {
    /// Starts it, and waits until it has read its whole disk and written once.
    pub(crate) fn start(
        name: &str,
        host: usize,
        address: Address,
        disk: Disk,
        disks: Disks,
        free_space: Arc<FreeSpace>,
    ) -> anyhow::Result<Self> {
        let (rounds, stops) = (Arc::new(AtomicU64::new(0)), Arc::new(AtomicBool::new(false)));
        let (at, own, counted, stopped) =
            (address.clone(), disk.clone(), rounds.clone(), stops.clone());
        let thread = std::thread::spawn(move || {
            let mut device = Device::open(&at)?;
            device.check_all(&own.lock())?;
            if disks.are_coded() {
                device.fill_if_empty(&mut own.lock(), &free_space)?;
            }
            while !stopped.load(SeqCst) {
                device.work(&own, disks, &free_space)?;
                counted.fetch_add(1, SeqCst);
                std::thread::sleep(PAUSE);
            }
            device.close()
        });

        let mut guest = Self {
            name: name.to_owned(),
            host,
            address,
            disk,
            rounds,
            stops,
            thread: Some(thread),
        };
        guest.ensure_writes().map(|()| guest)
    }

    /// Waits for the answer to one more write.
    pub(crate) fn ensure_writes(&mut self) -> anyhow::Result<()> {
        let before = self.rounds.load(SeqCst);
        let has_ended = wait_until("the guest to write", RECOVERY_LIMIT, || {
            let has_ended = self.thread.as_ref().is_none_or(JoinHandle::is_finished);
            Ok((has_ended || self.rounds.load(SeqCst) > before).then_some(has_ended))
        });
        if has_ended.with_context(|| format!("guest of {}", self.name))? {
            self.stop()
        } else {
            Ok(())
        }
    }

    /// Ends it after its request, and disconnects.
    pub(crate) fn stop(&mut self) -> anyhow::Result<()> {
        self.stops.store(true, SeqCst);
        let ended = self.thread.take().map_or(Ok(Ok(())), JoinHandle::join);
        ended
            .map_err(|_| anyhow!("it has panicked"))
            .flatten()
            .with_context(|| format!("guest of {}", self.name))
    }
}
