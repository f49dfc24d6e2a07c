//! A restore that root runs in the directories of the server's user: checks them before, and gives
//! the result to that user, whose server could not start otherwise.

use crate::config::Config;
use anyhow::Context;
use spline_atomic_file::{Owner, links};
use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

/// Levels of directories that a data directory has at most.
const DEPTH_MAX: u32 = 4;

/// Refuses if one of these paths, or anything below, is a link that root must not follow. Each
/// later access checks again; this check only comes before the first change.
///
/// # Errors
/// That link, or a directory that cannot be read.
pub fn ensure_no_foreign_links<'a>(
    paths: impl IntoIterator<Item = &'a Path>,
) -> anyhow::Result<()> {
    if !nix::unistd::geteuid().is_root() {
        return Ok(());
    }
    for path in paths {
        check_below(path, DEPTH_MAX)
            .with_context(|| format!("nothing is restored: path={}", path.display()))?;
    }
    Ok(())
}

fn check_below(path: &Path, depth: u32) -> std::io::Result<()> {
    let found = match links::follow(path).and_then(|target| target.metadata()) {
        // The restore creates it, or names what is missing.
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(()),
        found => found?,
    };
    if found.is_file() {
        links::open(fs::File::options().read(true), path)?;
    } else if found.is_dir() && depth > 0 {
        for entry in fs::read_dir(path)? {
            check_below(&entry?.path(), depth - 1)?;
        }
    }
    Ok(())
}

/// Gives root's files in `data_dir` and `trust_dir` the owner of their directory. A `data_dir` that
/// the restore has made gets the owner of `trust_dir`.
///
/// # Errors
/// Those of the file system.
pub fn keep_owner(config: &Config) -> anyhow::Result<()> {
    let dirs = [&config.data_dir, &config.trust_dir];
    let mut owners = dirs.iter().filter_map(|dir| dir.metadata().ok());
    let Some(owner) = owners.find(|it| it.uid() != 0) else { return Ok(()) };
    if !nix::unistd::geteuid().is_root() {
        return Ok(());
    }

    let owns = |dir: &&_| fs::metadata(dir).is_ok_and(|it| it.uid() == owner.uid());
    for dir in [&config.data_dir].into_iter().chain(Some(&config.trust_dir).filter(owns)) {
        let entries = fs::read_dir(dir).into_iter().flatten().flatten();
        for path in entries.map(|entry| entry.path()).chain([dir.clone()]) {
            let found = path.symlink_metadata()?;
            // The owner of the directory could have linked any file of root's into it.
            if found.uid() == 0 && (path == *dir || (found.is_file() && found.nlink() == 1)) {
                links::chown(&path, Owner { uid: owner.uid(), gid: owner.gid() }).with_context(
                    || format!("can not give a file to the server's user: path={}", path.display()),
                )?;
            }
        }
    }
    Ok(())
}
