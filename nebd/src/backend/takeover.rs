//! The right of an export with `migrate` to take its volume over. It is used once, by all links of
//! the export together.
//!
//! Made by [`crate::frontend::resources`], asked by each [`crate::backend::link`] before a hello
//! and told of each welcome. A file beside the status file keeps the last welcome until nebd is
//! stopped cleanly, or for as long as its block device is connected. `one_writer`: a nebd that is
//! started again continues from there, and so cannot take the volume from a later holder. The file
//! is not synced, because no guest outlives its host. Must not know: requests.

use crate::config::KnownSession;
use crate::sys::file::open_plain;
use anyhow::{Context, ensure};
use serde::{Deserialize, Serialize};
use spline_export::status::Turn;
use spline_link::{Accepted, FEATURE_WAITS, Hello, Identity, Mode};
use spline_types::Epoch;
use spline_types::lock::Mutex;
use std::fs::File;
use std::io::{self, Read};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

/// Version of the file, newest first. An empty file means that no gateway has accepted the export
/// yet.
///
/// 1: [`LastWelcome`] as JSON, filled up with spaces.
const VERSION: u32 = 1;
/// Bytes of the file. Always the same, so that one write replaces all of it.
const FILE_BYTES: usize = 160;

/// The last welcome.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
struct LastWelcome {
    version: u32,
    /// The session is that of the source.
    waits: bool,
    session: KnownSession,
}

/// How far the takeover has come.
#[derive(Debug)]
pub struct Takeover {
    path: PathBuf,
    file: File,
    last: Mutex<Option<LastWelcome>>,
}

impl Takeover {
    /// The turn of an export, which has a takeover if it is the destination of a migration.
    pub fn turn(lost: bool, takeover: Option<&Self>) -> Turn {
        if lost {
            Turn::Lost
        } else if takeover.is_some_and(Self::waits) {
            Turn::Waiting
        } else {
            Turn::Serving
        }
    }

    /// The path of the file that belongs to a status file.
    pub fn path(status_file: &Path) -> PathBuf {
        status_file.with_extension("turn")
    }

    /// Continues what a killed nebd has left at `path`, or begins to wait. The caller has locked
    /// the status file.
    ///
    /// # Errors
    /// If the file cannot be made or understood.
    pub fn open(path: &Path) -> anyhow::Result<Self> {
        let open = || {
            let file = open_plain(File::options().read(true).write(true).create(true), path)?;
            let text = io::read_to_string((&file).take(FILE_BYTES as u64))?;
            let last: Option<LastWelcome> =
                (!text.is_empty()).then(|| serde_json::from_str(&text)).transpose()?;
            let version = last.map_or(VERSION, |last| last.version);
            ensure!(version == VERSION, "a newer nebd wrote it: version={version}");
            Ok(Self { path: path.to_owned(), file, last: Mutex::new(last) })
        };
        open().with_context(|| {
            format!(
                "read how far the migration has come; remove the file to begin a new one: path={}",
                path.display()
            )
        })
    }

    /// Where the file lies.
    pub fn location(&self) -> &Path {
        &self.path
    }

    /// Whether the export has not had the volume yet.
    pub fn waits(&self) -> bool {
        self.last.lock().is_none_or(|last| last.waits)
    }

    /// Makes the hello of a link that still waits continue from the last welcome of any link.
    pub fn update(&self, hello: &mut Hello) {
        let last = self.last.lock().filter(|_| hello.features & FEATURE_WAITS != 0);
        let Some(LastWelcome { waits, session, .. }) = last else { return };
        hello.mode = Mode::Resume { epoch: Epoch::new(session.epoch) };
        hello.identity = Identity::new(session.identity.0, session.identity.1);
        if !waits {
            hello.features &= !FEATURE_WAITS;
        }
    }

    /// Records a welcome, before its link carries a request.
    ///
    /// # Errors
    /// If the file cannot be written. The link must not be used then.
    pub fn welcomed(&self, accepted: &Accepted) -> io::Result<()> {
        let session =
            KnownSession { epoch: accepted.epoch.get(), identity: accepted.identity.parts() };
        self.record(accepted.features & FEATURE_WAITS != 0, session).map_err(|error| {
            io::Error::other(format!(
                "the session cannot be recorded, check runtime_dir: path={} error={error}",
                self.path.display()
            ))
        })
    }

    fn record(&self, waits: bool, session: KnownSession) -> io::Result<()> {
        let mut last = self.last.lock();
        let waited = last.map(|last| last.waits);
        if waits && waited == Some(false) {
            // A slow thread has read a welcome from before the takeover.
            return Ok(());
        }
        let welcomed = LastWelcome { version: VERSION, waits, session };
        let text = format!("{:FILE_BYTES$}", serde_json::to_string(&welcomed)?);
        self.file.write_all_at(text.as_bytes(), 0)?;
        *last = Some(welcomed);
        let epoch = session.epoch;
        match (waited, waits) {
            (None, true) => {
                tracing::info!(epoch, "export waits, and takes the volume over at its first write")
            }
            (Some(true), false) => tracing::info!(epoch, "export has taken the volume over"),
            (None, false) => tracing::warn!(
                epoch,
                "export does not wait, it has the volume at once: its gateway had the volume \
                 already, or is too old for --migrate and must be upgraded"
            ),
            _ => {}
        }
        Ok(())
    }

    /// What to do if the first hello of this process is refused, because the volume is held or was
    /// replaced.
    pub fn remedy(&self, refusal: &str) -> Option<String> {
        match *self.last.lock() {
            Some(_) => Some(format!(
                "this export continues one that did not end cleanly, and the volume has moved on \
                 since; if its guest has ended, remove {} to begin a new migration",
                self.path.display()
            )),
            // A gateway that knows of waiting never gives this advice to a destination.
            None if refusal.contains("--force") => Some(
                "this host's gateway is too old for --migrate: upgrade it, and do not use --force"
                    .to_owned(),
            ),
            None => None,
        }
    }

    /// Forgets everything, because the export was stopped cleanly and its links have ended.
    pub fn end(&self) {
        *self.last.lock() = None;
    }
}

impl Drop for Takeover {
    fn drop(&mut self) {
        // Emptied first, because the user that nebd has become may not be allowed to remove it.
        if self.last.lock().is_none()
            && let Err(error) =
                self.file.set_len(0).and_then(|()| crate::sandbox::porter::remove_file(&self.path))
        {
            tracing::debug!(
                path = %self.path.display(), %error, "record of the migration was not removed"
            );
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use spline_link::InstanceId;

    fn session(epoch: u64) -> KnownSession {
        KnownSession { epoch, identity: (1, 2) }
    }

    /// The mode of a new link's hello, and whether it waits.
    fn hello(takeover: &Takeover) -> (Mode, bool) {
        let mut hello = Hello::new("disk0".parse().expect("a name"), InstanceId(1));
        hello.features = FEATURE_WAITS;
        takeover.update(&mut hello);
        (hello.mode, hello.features == FEATURE_WAITS)
    }

    #[test]
    fn the_right_is_used_once_by_all_links_and_processes_until_a_clean_stop() {
        let dir = tempfile::tempdir().expect("temporary directory");
        let path = dir.path().join("a.turn");
        let open = || Takeover::open(&path).expect("opens");
        let resume = |epoch| Mode::Resume { epoch: Epoch::new(epoch) };
        assert_eq!(hello(&open()), (Mode::Open, true));
        open().record(true, session(3)).expect("writes");
        assert_eq!(hello(&open()), (resume(3), true));
        open().record(false, session(4)).expect("writes");
        open().record(true, session(3)).expect("a late welcome");
        assert_eq!(hello(&open()), (resume(4), false));
        open().end();
        assert!(!path.exists());
    }

    #[test]
    fn only_a_gateway_that_advises_force_is_called_old() {
        let dir = tempfile::tempdir().expect("temporary directory");
        let takeover = Takeover::open(&dir.path().join("a.turn")).expect("opens");
        let old =
            takeover.remedy("volume is open on another gateway, close it there, or use --force");
        assert!(old.expect("a remedy").contains("too old for --migrate"));
        assert_eq!(takeover.remedy("a migration needs a newer level of the cluster"), None);
    }

    #[test]
    fn golden_file() {
        let dir = tempfile::tempdir().expect("temporary directory");
        let path = dir.path().join("a.turn");
        let largest = KnownSession { epoch: u64::MAX, identity: (u64::MAX, u64::MAX) };
        for known in [largest, session(4)] {
            Takeover::open(&path).expect("opens").record(false, known).expect("writes");
        }
        let golden = r#"{"version":1,"waits":false,"session":{"epoch":4,"identity":[1,2]}}"#;
        assert_eq!(std::fs::read_to_string(&path).expect("reads"), format!("{golden:160}"));
        for bad in [&golden.replacen('1', "2", 1), "{"] {
            std::fs::write(&path, bad).expect("writes");
            assert!(
                Takeover::open(&path).expect_err("refused").to_string().contains("remove the file")
            );
        }
    }
}
