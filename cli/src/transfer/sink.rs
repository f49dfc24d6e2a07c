//! Where an image is saved: a file that gets its name when it is complete, a block device, or a
//! stream.
//!
//! Called by `save`. Its calls block. Must not know the cluster.

use super::piece::{Piece, ZEROS, length, steps};
use super::rbd_diff::{self, Header};
use super::{Format, STANDARD, unique};
use crate::ui::exit_status::Refusal;
use crate::ui::output::WrongUsage;
use anyhow::{Context, bail, ensure};
use rustix::fs::{CWD, RenameFlags, renameat_with};
use rustix::io::Errno;
use spline_atomic_file::links::{self, Pinned};
use spline_atomic_file::sync_directory;
use spline_types::limits::EIGHTH_BYTES;
use std::fs::{self, File};
use std::io::{self, BufWriter, ErrorKind, IsTerminal, Seek, SeekFrom, Write};
use std::os::fd::AsFd;
use std::os::unix::fs::{FileTypeExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Kind {
    File,
    Device,
    Stream,
}

/// An open destination.
pub(super) struct Sink {
    file: BufWriter<File>,
    pub(super) kind: Kind,
    format: Format,
    /// How far a raw image is written.
    position: u64,
}

/// A file under a provisional name, which is removed when this is dropped.
pub(super) struct PartialFile {
    path: PathBuf,
    target: Pinned,
    /// The target, for people.
    shown: PathBuf,
    overwrite: bool,
}

impl Sink {
    /// Changes nothing that exists.
    pub(super) fn open(
        path: &Path,
        format: Format,
        overwrite: bool,
    ) -> anyhow::Result<(Self, Option<PartialFile>)> {
        let mut options = File::options();
        let mut partial = None;
        options.write(true);
        let unwritable = || format!("can not write: path={}", path.display());
        let open_existing = |flags: i32| {
            let target = links::follow(path)?;
            let flags = if target.is_protected() { flags } else { flags | libc::O_NOFOLLOW };
            File::options().write(true).custom_flags(flags).open(&target)
        };
        let (kind, file) = match fs::metadata(path).ok().map(|found| found.file_type()) {
            _ if path == STANDARD => {
                (Kind::Stream, io::stdout().as_fd().try_clone_to_owned().map(File::from))
            }
            found
                if found.is_some_and(|found| found.is_dir())
                    || path.to_string_lossy().ends_with('/') =>
            {
                bail!(WrongUsage(format!(
                    "this is a directory, name a file in it: path={}",
                    path.display()
                )))
            }
            Some(found) if !found.is_file() && !found.is_block_device() => {
                (Kind::Stream, open_existing(0))
            }
            _ if !overwrite && path.symlink_metadata().is_ok() => bail!(exists(path)),
            // With this flag the kernel refuses a device that is mounted.
            Some(found) if found.is_block_device() => (Kind::Device, open_existing(libc::O_EXCL)),
            _ => {
                let target = links::follow(path).with_context(unwritable)?;
                let shown = std::path::absolute(path)?;
                let path = target.with_file_name(format!("spline-{}.partial", unique()));
                // A guest's disk has its secrets.
                let file = options.create_new(true).mode(0o600).open(&path);
                partial = file.is_ok().then(|| PartialFile { path, target, shown, overwrite });
                (Kind::File, file)
            }
        };

        if file.as_ref().is_err_and(|error| error.kind() == ErrorKind::ResourceBusy) {
            bail!(Refusal::InUse(format!(
                "device is in use, unmount it first: path={}",
                path.display()
            )));
        }
        let file = file.with_context(unwritable)?;
        ensure!(
            !file.is_terminal(),
            WrongUsage("will not write an image to a terminal, name a file or use a pipe".into())
        );
        ensure!(
            kind != Kind::Device || format == Format::Raw,
            WrongUsage("a block device takes only a raw image, name a file".into())
        );
        Ok((Self { file: BufWriter::new(file), kind, format, position: 0 }, partial))
    }

    pub(super) fn begin(&mut self, header: &Header) -> anyhow::Result<()> {
        match (self.format, self.kind) {
            (Format::RbdDiff, _) => self.file.write_all(&header.encode())?,
            (Format::Raw, Kind::File) => self.file.get_ref().set_len(header.size)?,
            (Format::Raw, Kind::Device) => {
                let room = self.file.seek(SeekFrom::End(0))?;
                ensure!(
                    room >= header.size,
                    "device is too small, name a larger one: bytes={room} needed={}",
                    header.size
                );
                self.file.rewind()?;
            }
            (Format::Raw, Kind::Stream) => {}
        }
        Ok(())
    }

    /// Pieces must come in order. In a raw image there are zeros between them.
    pub(super) fn write(&mut self, piece: &Piece) -> io::Result<()> {
        let data = piece.data.as_deref().unwrap_or_default();
        match self.format {
            Format::RbdDiff => self.file.write_all(&rbd_diff::encode(piece))?,
            Format::Raw => self.pass_to(piece.range.start)?,
        }
        self.position += data.len() as u64;
        self.file.write_all(data)
    }

    /// Makes the image complete and durable.
    pub(super) fn end(mut self, header: &Header) -> io::Result<()> {
        match self.format {
            Format::RbdDiff => self.file.write_all(&[rbd_diff::END])?,
            Format::Raw => self.pass_to(header.size)?,
        }
        self.file.flush()?;
        match self.file.get_ref().sync_all() {
            Err(error) if self.kind == Kind::Stream && error.kind() == ErrorKind::InvalidInput => {
                Ok(())
            }
            synced => synced,
        }
    }

    fn pass_to(&mut self, offset: u64) -> io::Result<()> {
        let gap = std::mem::replace(&mut self.position, offset)..offset;
        match self.kind {
            Kind::File => self.file.seek(SeekFrom::Start(offset)).map(drop),
            _ => steps(gap, EIGHTH_BYTES)
                .try_for_each(|step| self.file.write_all(&ZEROS[..length(&step) as usize])),
        }
    }
}

impl PartialFile {
    /// Gives the file its name. One that has appeared there meanwhile is replaced only if that was
    /// asked for.
    pub(super) fn publish(self) -> anyhow::Result<()> {
        let flags = if self.overwrite { RenameFlags::empty() } else { RenameFlags::NOREPLACE };
        let renamed = match renameat_with(CWD, &self.path, CWD, &*self.target, flags) {
            // NFS and others do not know the flag.
            Err(Errno::INVAL) if self.target.symlink_metadata().is_err() => {
                rustix::fs::rename(&self.path, &*self.target)
            }
            Err(Errno::INVAL | Errno::EXIST) => bail!(exists(&self.shown)),
            renamed => renamed,
        };
        let sync = |()| self.target.parent().map_or(Ok(()), sync_directory);
        renamed
            .map_err(io::Error::from)
            .and_then(sync)
            .with_context(|| format!("can not write: path={}", self.shown.display()))
    }
}

impl Drop for PartialFile {
    fn drop(&mut self) {
        // It is gone if it was published.
        let _ = fs::remove_file(&self.path);
    }
}

fn exists(path: &Path) -> Refusal {
    Refusal::Differs(format!(
        "it exists, choose another name or add --overwrite: path={}",
        path.display()
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_that_appears_meanwhile_stays() {
        let dir = tempfile::tempdir().expect("a directory");
        let path = dir.path().join("image");
        let (_, partial) = Sink::open(&path, Format::Raw, false).expect("opens");
        fs::write(&path, "other").expect("writes");
        assert!(partial.expect("a file").publish().expect_err("refused").is::<Refusal>());
        assert_eq!(fs::read(&path).expect("reads"), b"other");
        assert_eq!(fs::read_dir(&dir).expect("lists").count(), 1);
    }
}
