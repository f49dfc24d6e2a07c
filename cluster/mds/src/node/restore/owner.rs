//! Gives what root has restored to the user of the server, which could not start otherwise.

use crate::config::Config;
use anyhow::Context;
use std::fs;
use std::os::unix::fs::{MetadataExt, lchown};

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
                lchown(&path, Some(owner.uid()), Some(owner.gid())).with_context(|| {
                    format!("can not give a file to the server's user: path={}", path.display())
                })?;
            }
        }
    }
    Ok(())
}
