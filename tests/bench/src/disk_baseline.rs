//! Measures how long the disk itself needs for a durable 4 KiB write, and for a copy. No cluster
//! can be faster.

use rustix::fs::{Advice, fadvise};
use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::time::Instant;

const WRITES: usize = 200;

/// Median time in microseconds for a 4 KiB write to allocated space, followed by fdatasync.
///
/// # Errors
/// If the file system refuses an operation.
pub fn write_and_sync_us(dir: &Path) -> io::Result<f64> {
    let path = dir.join("floor");
    let file = File::create(&path)?;
    let block = [7u8; 4096];
    for at in 0..WRITES {
        file.write_all_at(&block, (at * block.len()) as u64)?;
    }
    file.sync_all()?;
    let mut times = Vec::with_capacity(WRITES);
    for at in 0..WRITES {
        let start = Instant::now();
        file.write_all_at(&block, (at * block.len()) as u64)?;
        file.sync_data()?;
        times.push(start.elapsed().as_secs_f64() * 1e6);
    }
    std::fs::remove_file(path)?;
    Ok(crate::report::median(&times))
}

/// Speed at which a file of `bytes` that is not in the page cache is read, written to another one,
/// and synced.
///
/// # Errors
/// If the file system refuses an operation.
pub fn copy_mb_per_second(dir: &Path, bytes: u64) -> io::Result<f64> {
    let (from, to) = (tempfile::tempfile_in(dir)?, tempfile::tempfile_in(dir)?);
    let mut piece = vec![0u8; 1 << 20];
    rand::fill(&mut piece[..]);
    let offsets = (0..bytes).step_by(piece.len());
    offsets.clone().try_for_each(|at| from.write_all_at(&piece, at))?;
    uncache_file(&from)?;
    let start = Instant::now();
    for at in offsets {
        from.read_exact_at(&mut piece, at)?;
        to.write_all_at(&piece, at)?;
        // This begins to write the piece, so that the disk reads and writes at the same time.
        fadvise(&to, at, None, Advice::DontNeed)?;
    }
    to.sync_data()?;
    Ok(bytes as f64 / 1e6 / start.elapsed().as_secs_f64())
}

/// Removes all files below `dir` from the page cache. A real disk holds far more than fits there.
///
/// # Errors
/// If the file system refuses an operation.
pub fn uncache(dir: &Path) -> io::Result<()> {
    for entry in std::fs::read_dir(dir)? {
        let path = entry?.path();
        if path.is_dir() {
            uncache(&path)?;
        } else if path.is_file()
            && let Ok(file) = File::open(&path)
        {
            uncache_file(&file)?;
        }
    }
    Ok(())
}

fn uncache_file(file: &File) -> io::Result<()> {
    file.sync_data()?;
    Ok(fadvise(file, 0, None, Advice::DontNeed)?)
}
