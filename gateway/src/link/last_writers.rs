//! Which export of this host was the last to write each volume.
//!
//! The exports of one gateway share a run of sessions, so no epoch tells a restarted nebd that
//! another export has written its volume meanwhile. Its client's unanswered writes must not land
//! then (`no_late_duplicate`).
//!
//! Called for each hello of a writer. The list is in a file beside the link socket, which lasts as
//! long as nebds do. Versions of a line, newest first:
//!
//! 1: `1 IDENTITY EXPORT`, in hexadecimal.

use crate::engine::OpenError;
use spline_link::{Identity, InstanceId};
use spline_types::VolumeName;
use spline_types::lock::Mutex;
use std::path::{Path, PathBuf};
use std::{fs, io};
use tracing::warn;

/// Most volumes in the file. The one whose writer has changed longest ago is dropped first.
const VOLUMES_MAX: usize = 4096;

/// The list. Without a file it knows nothing.
#[derive(Default)]
pub(crate) struct LastWriters(Mutex<Option<PathBuf>>);

impl LastWriters {
    pub(crate) const fn at(file: PathBuf) -> Self {
        Self(Mutex::new(Some(file)))
    }

    #[cfg(test)]
    pub(super) fn move_to(&self, file: PathBuf) {
        *self.0.lock() = Some(file);
    }

    /// Checks that no other export has begun to write the volume after that of this link.
    pub(super) fn ensure_last(
        &self,
        name: &VolumeName,
        volume: &[Identity],
        link: InstanceId,
    ) -> Result<(), OpenError> {
        let file = self.0.lock();
        let Some(file) = file.as_deref() else { return Ok(()) };
        let text = read(file).map_err(|error| {
            OpenError::Unavailable(format!(
                "cannot tell which export has written the volume last: path={} error={error}",
                file.display()
            ))
        })?;

        let is_other = |found: &str| {
            volume.iter().any(|it| found.starts_with(&prefix(*it)) && found != line(*it, link))
        };
        if text.lines().any(is_other) {
            return Err(OpenError::Held(format!(
                "another export of this host has written the volume in the meantime, unanswered \
                 writes are not carried out: volume={name}"
            )));
        }
        Ok(())
    }

    /// Records that the export of this link writes the volume. After a move, a volume has two
    /// identities.
    pub(super) fn record(&self, volume: &[Identity], link: InstanceId) {
        let file = self.0.lock();
        let Some(file) = file.as_deref() else { return };
        if let Err(error) = volume.iter().try_for_each(|it| replace_line(file, *it, link)) {
            // An old line would get this export refused after a restart.
            let _ = fs::remove_file(file);
            warn!(
                path = %file.display(),
                %error,
                "cannot record which export writes a volume; let the gateway write that file"
            );
        }
    }
}

/// Reads the file anew, because the previous process of an upgrade may have changed it.
fn read(file: &Path) -> io::Result<String> {
    match fs::read_to_string(file) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(String::new()),
        text => text,
    }
}

fn replace_line(file: &Path, volume: Identity, link: InstanceId) -> io::Result<()> {
    let text = read(file)?;
    let own = line(volume, link);
    if text.lines().any(|found| found == own) {
        return Ok(());
    }

    let prefix = prefix(volume);
    let others = text.lines().filter(|found| !found.starts_with(&prefix));
    let lines = Vec::from_iter([own.as_str()].into_iter().chain(others).take(VOLUMES_MAX));
    spline_atomic_file::replace(file, (lines.join("\n") + "\n").as_bytes(), Default::default())
}

fn prefix(volume: Identity) -> String {
    format!("1 {:x} ", volume.0)
}

fn line(volume: Identity, link: InstanceId) -> String {
    format!("{}{:x}", prefix(volume), link.export())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_last_writer_of_a_volume_may_continue() {
        let dir = tempfile::tempdir().expect("temporary directory");
        let path = dir.path().join("writers");
        let writers = LastWriters::at(path.clone());
        let volume = |id| [Identity::new(0, id).expect("is not 0")];
        let link = |export| InstanceId(3).of_export(export);
        let name = "a".parse().expect("a name");
        let is_last = |id, export| writers.ensure_last(&name, &volume(id), link(export)).is_ok();

        assert!(is_last(1, 10), "an older gateway has recorded nothing");
        for (id, export) in [(1, 10), (0x1f, 11), (1, 12), (0x1f, 11)] {
            writers.record(&volume(id), link(export));
        }
        assert_eq!([is_last(1, 10), is_last(1, 12), is_last(0x1f, 11)], [false, true, true]);
        assert_eq!(fs::read_to_string(&path).expect("reads"), "1 1 c\n1 1f b\n");
    }
}
