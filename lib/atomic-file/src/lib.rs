//! Replaces a file as a whole, creates private files, and syncs directories. All calls block.
//!
//! Uses only the C library, whose calls the simulation intercepts. Must never know: what a file
//! holds.

pub mod links;

use std::fs::{self, File, Permissions};
use std::io::{self, ErrorKind, Write};
use std::os::unix::fs::{OpenOptionsExt, PermissionsExt, fchown};
use std::path::Path;

/// The permissions of files with secrets or with the data of guests.
pub const OWNER_ONLY: u32 = 0o600;

/// The permissions of a new file. It never has more, not even while it is written.
#[derive(Clone, Copy, Debug)]
pub enum Mode {
    /// These, less the umask.
    Masked(u32),
    /// These, whatever the umask is.
    Exact(u32),
}

impl Mode {
    /// Only for the file's owner.
    pub const PRIVATE: Self = Self::Masked(OWNER_ONLY);
}

impl Default for Mode {
    /// As [`File::create`].
    fn default() -> Self {
        Self::Masked(0o666)
    }
}

/// User and group of a file.
#[derive(Clone, Copy, Debug)]
pub struct Owner {
    /// The user.
    pub uid: u32,
    /// The group.
    pub gid: u32,
}

/// How the new file is made. It takes nothing from the old one.
#[derive(Clone, Copy, Debug, Default)]
pub struct Options<'a> {
    /// Its permissions.
    pub mode: Mode,
    /// Its owner, if that is not the caller.
    pub owner: Option<Owner>,
    /// Its path while it is written, in the same directory; by default `PATH.new`. Whatever lies
    /// there is deleted, so writers that may overlap each need their own.
    pub temporary: Option<&'a Path>,
}

/// As [`File::create`], but only its owner may read a new file.
///
/// # Errors
/// Those of the file system.
pub fn create_private(path: &Path) -> io::Result<File> {
    let file =
        links::open(File::options().read(true).write(true).create(true).mode(OWNER_ONLY), path)?;
    if file.metadata()?.len() > 0 {
        file.set_len(0)?;
    }
    Ok(file)
}

/// Replaces or creates a file. Readers find the old content or the new one, never a part. So does
/// the host after a power cut, which may bring the old content back.
///
/// # Errors
/// Those of the file system. The old file then stays as it is.
pub fn replace(path: &Path, bytes: &[u8], options: Options<'_>) -> io::Result<()> {
    let usual = path.with_added_extension("new");
    let temporary = &*links::pin(options.temporary.unwrap_or(&usual))?;
    let path = links::pin(path)?;

    let written = write(temporary, bytes, options).and_then(|()| fs::rename(temporary, &path));
    written.inspect_err(|_| drop(fs::remove_file(temporary)))
}

/// As [`replace`], and once it has returned, the new content outlasts a power cut.
///
/// # Errors
/// Those of the file system. The file then has either content.
pub fn replace_durably(path: &Path, bytes: &[u8], options: Options<'_>) -> io::Result<()> {
    replace(path, bytes, options)?;

    // A rename changes the directory, which the sync of the file does not cover.
    sync_directory(path.parent().unwrap_or(path))
}

/// Makes it durable that names in a directory were made, renamed or removed. An empty path, which
/// is the parent of a bare file name, means the working directory.
///
/// # Errors
/// Those of the file system, except that it can not sync directories at all. SMB and many file
/// systems in user space can not: their servers decide when a name is durable.
pub fn sync_directory(dir: &Path) -> io::Result<()> {
    let dir = if dir.as_os_str().is_empty() { Path::new(".") } else { dir };
    if_supported(File::open(dir)?.sync_all())
}

/// Accepts EINVAL and ENOTSUP.
fn if_supported(synced: io::Result<()>) -> io::Result<()> {
    match synced {
        Err(error) if matches!(error.kind(), ErrorKind::InvalidInput | ErrorKind::Unsupported) => {
            Ok(())
        }
        other => other,
    }
}

/// Writes the temporary file and closes it, because SMB may refuse to rename an open one.
fn write(path: &Path, bytes: &[u8], options: Options<'_>) -> io::Result<()> {
    let (Mode::Masked(mode) | Mode::Exact(mode)) = options.mode;
    let create = || File::options().write(true).create_new(true).mode(mode).open(path);
    let mut file = match create() {
        // What lies there is not opened: it may have a wider mode, or be another user's link.
        Err(error) if error.kind() == ErrorKind::AlreadyExists => {
            fs::remove_file(path)?;
            create()?
        }
        created => created?,
    };

    if let Some(owner) = options.owner {
        fchown(&file, Some(owner.uid), Some(owner.gid))?;
    }
    if matches!(options.mode, Mode::Exact(_)) {
        file.set_permissions(Permissions::from_mode(mode))?;
    }
    file.write_all(bytes)?;

    // Otherwise the rename may reach the disk before the data, and a power cut leaves the file
    // empty or torn.
    file.sync_all()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn mode_of(path: &Path) -> u32 {
        fs::metadata(path).expect("exists").permissions().mode() & 0o777
    }

    #[test]
    fn a_file_gets_its_content_and_mode_whatever_was_left_behind() {
        let dir = tempfile::tempdir().expect("a directory");
        let (path, other) = (dir.path().join("a.json"), dir.path().join("other"));
        fs::write(&other, "other").expect("writes");
        std::os::unix::fs::symlink(&other, dir.path().join("a.json.new")).expect("links");

        let private = Options { mode: Mode::PRIVATE, ..Options::default() };
        replace_durably(&path, b"first", private).expect("creates");
        assert_eq!(mode_of(&path), 0o600);

        let shared = Options { mode: Mode::Exact(0o666), ..Options::default() };
        replace(&path, b"second", shared).expect("replaces");
        assert_eq!(mode_of(&path), 0o666);

        assert_eq!(fs::read_to_string(&path).expect("reads"), "second");
        assert_eq!(fs::read_to_string(&other).expect("reads"), "other");
        assert_eq!(fs::read_dir(dir.path()).expect("lists").count(), 2);
    }

    #[test]
    fn a_failure_leaves_no_temporary_file() {
        let dir = tempfile::tempdir().expect("a directory");
        let (path, temporary) = (dir.path().join("a"), dir.path().join("b"));
        fs::create_dir(&path).expect("creates");

        let options = Options { temporary: Some(&temporary), ..Options::default() };
        replace(&path, b"text", options).expect_err("a directory is in the way");
        assert!(path.is_dir() && !temporary.exists());
    }

    #[test]
    fn a_file_system_need_not_sync_directories_but_a_failed_sync_counts() {
        const EIO: i32 = 5;
        const ENOTSUP: i32 = 95;

        // It answers EINVAL, as SMB does.
        sync_directory(Path::new("/proc")).expect("is accepted");
        if_supported(Err(io::Error::from_raw_os_error(ENOTSUP))).expect("is accepted");
        if_supported(Err(io::Error::from_raw_os_error(EIO))).expect_err("counts");

        sync_directory(Path::new("")).expect("is the working directory");
        sync_directory(Path::new("/proc/missing")).expect_err("does not exist");
    }
}
