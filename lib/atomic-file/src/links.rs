//! File access for root in directories that other users control. All calls block.
//!
//! Such a user can replace any name there by a link to a file of root's. So root follows a symbolic
//! link only if no other user can have put it in its place. For other users these calls are the
//! plain ones.

use crate::Owner;
use nix::fcntl::{AtFlags, FcntlArg, OFlag, fcntl};
use nix::libc::{ELOOP, O_NOFOLLOW, O_NONBLOCK, O_PATH};
use nix::unistd::{fchownat, geteuid};
use std::fs::{self, File, Metadata, OpenOptions};
use std::io::{self, ErrorKind, Read};
use std::ops::Deref;
use std::os::fd::AsRawFd;
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

/// Far more than any file that is read as a whole has.
const READ_BYTES_MAX: u64 = 64 << 20;
const GROUP_WRITES: u32 = 0o020;
const ALL_WRITE: u32 = 0o002;
const STICKY: u32 = 0o1000;

/// Who can replace the names in a directory.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Control {
    Root,
    /// As in `/tmp`, each user can replace only their own names.
    Sticky,
    /// The directory's owner, or whoever else may write to it.
    Others {
        owner: u32,
    },
}

impl Control {
    fn of(dir: &Metadata) -> Self {
        let writers = if dir.gid() == 0 { ALL_WRITE } else { ALL_WRITE | GROUP_WRITES };
        match dir.uid() {
            0 if dir.mode() & writers == 0 => Self::Root,
            0 if dir.mode() & STICKY != 0 => Self::Sticky,
            owner => Self::Others { owner },
        }
    }

    /// Whether only root can replace this entry of the directory.
    fn protects(self, entry: &Metadata) -> bool {
        self == Self::Root || (self == Self::Sticky && entry.uid() == 0)
    }
}

/// A path whose directory no other user can exchange. It is valid only in this process, and only
/// while this value exists. Its last name may still be a link.
#[derive(Debug)]
pub struct Pinned {
    path: PathBuf,
    control: Control,
    /// The path leads through this descriptor.
    _dir: Option<File>,
}

impl Deref for Pinned {
    type Target = Path;

    fn deref(&self) -> &Path {
        &self.path
    }
}

impl AsRef<Path> for Pinned {
    fn as_ref(&self) -> &Path {
        &self.path
    }
}

impl Pinned {
    /// Makes the last name the directory of the next one. `shown` is that name for people.
    fn enter(&mut self, shown: &Path) -> io::Result<()> {
        let found = match self.path.symlink_metadata() {
            // Only root can create it.
            Err(error) if error.kind() == ErrorKind::NotFound && self.control == Control::Root => {
                return Ok(());
            }
            found => found?,
        };
        if self.control.protects(&found) {
            let dir = if found.is_symlink() { self.path.metadata()? } else { found };
            // In a user namespace /proc seems to be another user's. Pinned paths lead through it.
            let is_proc = shown == Path::new("/proc");
            self.control = if is_proc { Control::Root } else { Control::of(&dir) };
            return Ok(());
        }

        let dir = open_name(&self.path)?;
        let found = dir.metadata()?;
        if found.is_symlink() {
            return Err(refusal(shown));
        }
        self.control = Control::of(&found);

        // Without /proc only the name is left.
        let held = PathBuf::from(format!("/proc/self/fd/{}", dir.as_raw_fd()));
        if held.exists() {
            self.path = held;
            self._dir = Some(dir);
        }
        Ok(())
    }

    /// Whether the last name may be followed.
    pub fn is_protected(&self) -> bool {
        self.control == Control::Root
            || self.path.symlink_metadata().is_ok_and(|found| self.control.protects(&found))
    }

    /// Whether the file may be another user's, of which the directory has only a second name.
    fn is_hard_link(&self, file: &Metadata) -> bool {
        matches!(self.control, Control::Others { owner } if owner != file.uid())
            && !file.is_dir()
            && file.nlink() > 1
    }
}

/// For calls that do not follow the last name: renaming, removing and exclusive creation.
///
/// # Errors
/// If a directory on the way is missing, or is a link that another user controls.
pub fn pin(path: &Path) -> io::Result<Pinned> {
    if !geteuid().is_root() {
        return Ok(Pinned { path: path.to_owned(), control: Control::Root, _dir: None });
    }

    let mut pinned = Pinned { path: PathBuf::new(), control: Control::Root, _dir: None };
    let mut shown = PathBuf::new();
    for name in Path::new(".").join(path).components() {
        if shown.parent().is_some() {
            pinned.enter(&shown)?;
        }
        pinned.path.push(name);
        shown.push(name);
    }
    Ok(pinned)
}

/// As [`pin`], but if the last name is a link to something that exists, the result names that.
///
/// # Errors
/// As [`pin`]; also if the last name is a link that another user controls.
pub fn follow(path: &Path) -> io::Result<Pinned> {
    let pinned = pin(path)?;
    if !pinned.is_symlink() {
        return Ok(pinned);
    }
    if !pinned.is_protected() {
        return Err(refusal(path));
    }
    match pinned.canonicalize() {
        Ok(target) => pin(&target),
        Err(_) => Ok(pinned),
    }
}

/// Opens a file. The options must not truncate, because the file is checked after it is opened.
/// Their custom flags may be replaced.
///
/// # Errors
/// Those of the file system; or another user controls a name on the way, and has put a link or a
/// special file there.
pub fn open(options: &mut OpenOptions, path: &Path) -> io::Result<File> {
    let pinned = pin(path)?;
    if pinned.is_protected() {
        return options.open(&pinned);
    }

    let file = match options.custom_flags(O_NOFOLLOW | O_NONBLOCK).open(&pinned) {
        Err(error) if error.raw_os_error() == Some(ELOOP) => return Err(refusal(path)),
        opened => opened?,
    };
    let found = file.metadata()?;
    if !found.is_file() || pinned.is_hard_link(&found) {
        return Err(refusal(path));
    }

    // Only the open was not to wait for a pipe.
    let flags = OFlag::from_bits_retain(fcntl(&file, FcntlArg::F_GETFL)?);
    fcntl(&file, FcntlArg::F_SETFL(flags - OFlag::O_NONBLOCK))?;
    Ok(file)
}

/// As [`File::create`].
///
/// # Errors
/// As [`open`].
pub fn create(path: &Path) -> io::Result<File> {
    let file = open(File::options().write(true).create(true), path)?;
    file.set_len(0)?;
    Ok(file)
}

/// As [`fs::read`], for a small file.
///
/// # Errors
/// As [`open`]; also if the file is huge.
pub fn read(path: &Path) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    open(File::options().read(true), path)?.take(READ_BYTES_MAX + 1).read_to_end(&mut bytes)?;
    if bytes.len() as u64 > READ_BYTES_MAX {
        return Err(ErrorKind::FileTooLarge.into());
    }
    Ok(bytes)
}

/// As [`fs::read_to_string`], for a small file.
///
/// # Errors
/// As [`read`]; also if it is not UTF-8.
pub fn read_to_string(path: &Path) -> io::Result<String> {
    String::from_utf8(read(path)?).map_err(|error| io::Error::new(ErrorKind::InvalidData, error))
}

/// As [`fs::remove_file`].
///
/// # Errors
/// Those of the file system, and of [`pin`].
pub fn remove_file(path: &Path) -> io::Result<()> {
    fs::remove_file(pin(path)?)
}

/// Changes the owner of a file, a socket or a directory. Of a symbolic link it changes the link's.
///
/// # Errors
/// As [`open`].
pub fn chown(path: &Path, owner: Owner) -> io::Result<()> {
    let pinned = pin(path)?;
    let file = open_name(&pinned)?;
    if pinned.is_hard_link(&file.metadata()?) {
        return Err(refusal(path));
    }
    let (user, group) = (Some(owner.uid.into()), Some(owner.gid.into()));
    Ok(fchownat(&file, "", user, group, AtFlags::AT_EMPTY_PATH)?)
}

/// Opens whatever has this name, also a link, and has no effect on it.
fn open_name(path: &Path) -> io::Result<File> {
    File::options().read(true).custom_flags(O_PATH | O_NOFOLLOW).open(path)
}

fn refusal(path: &Path) -> io::Error {
    io::Error::other(format!(
        "root does not use a link or a special file that another user controls; check who has \
         made it, and name the real file: link={}",
        path.display()
    ))
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::symlink;

    const NOBODY: Owner = Owner { uid: 65_534, gid: 65_534 };

    /// Has `private/file` of root's, and the directory `theirs`. Only root can make that.
    fn directories() -> Option<tempfile::TempDir> {
        let top = geteuid().is_root().then(|| tempfile::tempdir().expect("a directory"))?;
        for dir in ["private", "theirs"] {
            fs::create_dir(top.path().join(dir)).expect("creates");
        }
        fs::write(top.path().join("private/file"), "secret").expect("writes");
        chown(&top.path().join("theirs"), NOBODY).expect("changes");
        Some(top)
    }

    #[test]
    fn root_follows_only_the_links_that_nobody_else_controls() {
        let Some(top) = directories() else { return };
        let at = |name: &str| top.path().join(name);
        for (link, target) in
            [("theirs/file", "private/file"), ("theirs/dir", "private"), ("own", "private/file")]
        {
            symlink(at(target), at(link)).expect("links");
        }
        assert_eq!(read(&at("own")).expect("follows"), b"secret");
        assert!(follow(&at("own")).expect("follows").ends_with("private/file"));

        for name in ["theirs/file", "theirs/dir/file"] {
            assert!(follow(&at(name)).is_err(), "{name}");
        }
        fs::hard_link(at("private/file"), at("theirs/hard")).expect("links");
        nix::unistd::mkfifo(&at("theirs/pipe"), nix::sys::stat::Mode::S_IRWXU).expect("makes");
        for name in ["theirs/file", "theirs/dir/file", "theirs/hard", "theirs/pipe"] {
            assert!(read(&at(name)).is_err() && create(&at(name)).is_err(), "{name}");
        }
        for name in ["theirs/dir/file", "theirs/hard"] {
            chown(&at(name), NOBODY).expect_err(name);
        }
        remove_file(&at("theirs/dir/file")).expect_err("is refused");
        crate::replace(&at("theirs/dir/file"), b"", Default::default()).expect_err("is refused");

        assert_eq!(fs::read(at("private/file")).expect("reads"), b"secret");
        assert_eq!(at("private/file").metadata().expect("exists").uid(), 0);
    }

    #[test]
    fn a_pinned_directory_cannot_be_exchanged() {
        let Some(top) = directories() else { return };
        let at = |name: &str| top.path().join(name);
        fs::create_dir(at("theirs/dir")).expect("creates");
        let pinned = pin(&at("theirs/dir/file")).expect("pins");

        fs::rename(at("theirs/dir"), at("theirs/old")).expect("renames");
        symlink(at("private"), at("theirs/dir")).expect("links");
        fs::write(&pinned, "new").expect("writes");
        assert_eq!(read(&at("theirs/old/file")).expect("reads"), b"new");
        assert_eq!(read(&at("private/file")).expect("reads"), b"secret");
    }
}
