//! The file system on which a directory lies.

use super::program::{self, LOOK_LIMIT};
use anyhow::Context;
use serde::Deserialize;
use std::path::Path;

/// What copy-on-write means for a chunkserver.
pub(crate) const OVERWRITES_TAKE_SPACE: &str =
    "overwrites take new space there, so a full disk stops the chunkserver";

/// A mounted file system, as `findmnt` shows it.
#[derive(Debug, Deserialize)]
pub(crate) struct FileSystem {
    /// Where it is mounted.
    pub(crate) target: String,
    /// Its device.
    pub(crate) source: String,
    #[serde(rename = "fstype")]
    pub(crate) kind: String,
    options: String,
    /// The same for all its mounts and subvolumes.
    #[serde(rename = "maj:min")]
    pub(crate) number: String,
}

impl FileSystem {
    /// That of a path which exists.
    pub(crate) async fn of(path: &Path) -> anyhow::Result<Self> {
        #[derive(Deserialize)]
        struct Listing {
            filesystems: Vec<FileSystem>,
        }

        let (columns, path) =
            ("--output=TARGET,SOURCE,FSTYPE,OPTIONS,MAJ:MIN", path.to_string_lossy());
        let line = ["findmnt", "--json", columns, "--target", &path];
        let mut listing: Listing = serde_json::from_str(&program::run(&line, LOOK_LIMIT).await?)?;
        // The last mount at a place hides the others.
        listing.filesystems.pop().with_context(|| format!("no file system: path={path}"))
    }

    pub(crate) async fn is_root(&self) -> anyhow::Result<bool> {
        Ok(self.number == Self::of(Path::new("/")).await?.number)
    }

    /// Whether each overwrite takes new space, whatever a chunkserver asks for.
    pub(crate) fn always_copies(&self) -> bool {
        self.kind == "zfs"
    }

    /// Why it can keep no data, if so.
    pub(crate) fn defect(&self) -> Option<&'static str> {
        if matches!(&*self.kind, "tmpfs" | "ramfs" | "devtmpfs") {
            return Some("is in memory, and empty after a reboot");
        }
        self.options.split(',').any(|option| option == "ro").then_some("is read-only")
    }
}
