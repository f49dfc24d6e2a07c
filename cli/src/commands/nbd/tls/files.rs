//! The files of NBD over TLS: where they lie, and how they are written.
//!
//! Called by `tls`. Invariants: the server never sees half a file, a removed client does not come
//! back after a power cut, and a key is never readable by others, not even for a moment.

use anyhow::{Context, ensure};
use clap::Args;
use spline_atomic_file::{Mode, Options, Owner, links, replace_durably};
use spline_nbds::keys::Authority;
use spline_process::config::path;
use std::fs::{self, DirBuilder, File, Permissions};
use std::io::Write;
use std::os::unix::fs::{DirBuilderExt, MetadataExt, OpenOptionsExt, PermissionsExt};
use std::path::{Path, PathBuf};

/// Mode of a file with a key.
pub(super) const SECRET: u32 = 0o600;
/// Mode of the access file, which the server's user reads.
pub(super) const PUBLIC: u32 = 0o644;

/// Where the files are.
#[derive(Args, Debug)]
pub(crate) struct ConfigDir {
    /// Directory of nbd-access.toml, and of the keys in nbd/
    #[arg(long, default_value = "/etc/spline", value_name = "DIR", value_parser = path::parser())]
    config_dir: PathBuf,
}

impl ConfigDir {
    pub(super) fn access(&self) -> PathBuf {
        self.config_dir.join("nbd-access.toml")
    }

    pub(super) fn server(&self) -> PathBuf {
        self.keys().join("server.pem")
    }

    fn keys(&self) -> PathBuf {
        self.config_dir.join("nbd")
    }

    /// Waits until no other command changes the files.
    pub(super) fn lock(&self) -> anyhow::Result<File> {
        let keys = self.keys();
        let file = DirBuilder::new()
            .recursive(true)
            .mode(0o755)
            .create(&keys)
            .and_then(|()| {
                links::open(
                    File::options().create(true).append(true).mode(SECRET),
                    &keys.join("lock"),
                )
            })
            .with_context(|| {
                format!(
                    "can not write to the directory, use sudo or --config-dir: path={}",
                    keys.display()
                )
            })?;
        file.lock()?;
        Ok(file)
    }

    /// The authority, which is made if this host has no keys yet. The caller has the lock.
    pub(super) fn authority(&self) -> anyhow::Result<Authority> {
        let path = self.keys().join("authority.pem");
        if !path.exists() {
            ensure!(
                !self.server().exists(),
                "the authority of this server is not here, run the command on the host that has \
                 it: path={}",
                path.display()
            );
            replace(&path, &Authority::generate()?, SECRET)?;
        }
        let authority = spline_process::text_decoder::read(&path)
            .map_err(anyhow::Error::from)
            .and_then(|pem| Authority::parse(&pem));
        authority.with_context(|| format!("can not use the authority: path={}", path.display()))
    }
}

/// Writes a file that does not exist yet, with this mode whatever the umask is.
pub(super) fn create(path: &Path, text: &str, mode: u32) -> anyhow::Result<()> {
    let written = links::open(File::options().write(true).create_new(true).mode(mode), path)
        .and_then(|mut file| {
            file.set_permissions(Permissions::from_mode(mode))?;
            file.write_all(text.as_bytes())?;
            file.sync_all()
        });
    written.with_context(|| format!("can not write a new file: path={}", path.display()))
}

/// Writes a new directory for its owner alone.
pub(super) fn create_dir(dir: &Path, files: &[(&str, String)]) -> anyhow::Result<()> {
    DirBuilder::new().mode(0o700).create(dir).with_context(|| {
        format!("can not create the directory, name a new one with --out: path={}", dir.display())
    })?;
    files.iter().try_for_each(|(name, text)| create(&dir.join(name), text, SECRET))
}

/// Writes a file at once. An existing one keeps its owner and its mode, and a symbolic link stays
/// one. The caller has the lock.
pub(super) fn replace(path: &Path, text: &str, mode: u32) -> anyhow::Result<()> {
    let target = links::follow(path)
        .with_context(|| format!("can not replace the file: path={}", path.display()))?;
    let old = fs::metadata(&target).ok();
    let options = Options {
        mode: Mode::Exact(old.as_ref().map_or(mode, MetadataExt::mode)),
        owner: old.map(|old| Owner { uid: old.uid(), gid: old.gid() }),
        temporary: None,
    };

    replace_durably(&target, text.as_bytes(), options)
        .with_context(|| format!("can not replace the file: path={}", path.display()))
}
