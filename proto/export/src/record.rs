//! The record of an export's session, beside its status file: what a nebd leaves for the next one.
//!
//! nebd writes it; `spline` reads and removes it. It is not synced, because it is void after a
//! reboot. Only its [copy](durable_path) is. An empty file means that no gateway has accepted the
//! export yet.
//!
//! Versions, newest first:
//!
//! 1: [`LastWelcome`] as JSON, filled up with spaces to 160 bytes. [`Details`] may follow in the
//! same way. Release 0.3.0 reads and writes only the first part.

use serde::{Deserialize, Serialize};
use std::io;
use std::path::{Path, PathBuf};

/// The version that is written.
pub const VERSION: u32 = 1;
/// Bytes of the file. Always the same and within a page, so that one write replaces all of it.
pub const FILE_BYTES: usize = 1024;
const WELCOME_BYTES: usize = 160;
/// Where the status files of an installed host lie, and where the copies of their records do.
const STATUS_DIR: &str = "/run/spline/nebd";
const DURABLE_DIR: &str = "/var/lib/spline-nebd";

/// A session of a volume. What a client has cached, and the requests that it sends again, are void
/// once another host has written the volume, or another volume has its name.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct KnownSession {
    /// The session's epoch.
    pub epoch: u64,
    /// The volume's identity, in two numbers.
    pub identity: (u64, u64),
}

/// What the next nebd says in its hello.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct LastWelcome {
    /// Of the file.
    pub version: u32,
    /// The export is the destination of a migration, and the session is that of the source.
    pub waits: bool,
    /// The session.
    pub session: KnownSession,
}

/// What else the next nebd must know.
#[derive(Clone, Default, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Details {
    /// The random number by which the gateway tells this export from others.
    pub export: u32,
    /// The kernel's boot id; empty if it is hidden from nebd.
    pub boot: String,
    /// The export has lost its volume for good.
    pub is_lost: bool,
    /// A client is connected, or was cut off by the end of a nebd and may return.
    pub has_clients: bool,
    /// The welcome in the link's encoding. Clients of a lost export are still told of that disk.
    pub welcome: Vec<u8>,
}

/// The content of the file.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Record {
    /// The first part.
    pub last: LastWelcome,
    /// The second part; `None` if release 0.3.0 has written the file.
    pub details: Option<Details>,
}

impl Record {
    /// Whether a client of the export may still exist.
    pub fn has_clients(&self) -> bool {
        self.details.as_ref().is_none_or(|details| details.has_clients)
    }

    /// Encodes it.
    ///
    /// # Errors
    /// If it does not fit into [`FILE_BYTES`].
    pub fn encode(&self) -> io::Result<String> {
        let last = serde_json::to_string(&self.last)?;
        let details = self.details.as_ref().map(serde_json::to_string).transpose()?;
        let text = format!("{last:WELCOME_BYTES$}{}", details.unwrap_or_default());
        if text.len() > FILE_BYTES {
            return Err(io::Error::other(format!("record is too long: bytes={}", text.len())));
        }
        Ok(format!("{text:FILE_BYTES$}"))
    }

    /// Reads a file; `None` if it is empty.
    ///
    /// # Errors
    /// If it cannot be read, is damaged, or has an unknown version.
    pub fn read(file: impl io::Read) -> io::Result<Option<Self>> {
        let text = io::read_to_string(file.take(FILE_BYTES as u64))?;
        if text.is_empty() {
            return Ok(None);
        }

        let (first, second) = text.split_at_checked(WELCOME_BYTES).unwrap_or((&text, ""));
        let last: LastWelcome = serde_json::from_str(first)?;
        if last.version != VERSION {
            let version = last.version;
            return Err(io::Error::other(format!("a newer nebd wrote it: version={version}")));
        }
        let details =
            if second.trim().is_empty() { None } else { Some(serde_json::from_str(second)?) };
        Ok(Some(Self { last, details }))
    }
}

/// The record of an export that was started with `--migrate`. Others take the file for the sign of
/// a migration.
pub fn migration_path(status_file: &Path) -> PathBuf {
    status_file.with_extension("turn")
}

/// The record of any other export.
pub fn ordinary_path(status_file: &Path) -> PathBuf {
    status_file.with_extension("last")
}

/// Both paths. If both files exist, the first one counts.
pub fn paths(status_file: &Path) -> [PathBuf; 2] {
    [migration_path(status_file), ordinary_path(status_file)]
}

/// The copy of an NBD export's record that outlasts a reboot, as a client on another host does.
/// It counts only if there is no record. `None` outside the default runtime directory.
pub fn durable_path(status_file: &Path) -> Option<PathBuf> {
    let name = status_file.strip_prefix(STATUS_DIR).ok()?;
    Some(ordinary_path(&Path::new(DURABLE_DIR).join(name)))
}

#[cfg(test)]
mod tests {
    use super::*;

    const FIRST: &str = r#"{"version":1,"waits":false,"session":{"epoch":4,"identity":[1,2]}}"#;
    const SECOND: &str =
        r#"{"export":7,"boot":"b","is_lost":true,"has_clients":false,"welcome":[1,2]}"#;

    #[test]
    fn golden_text() {
        let text = format!("{FIRST:160}{SECOND:864}");
        let record = Record::read(text.as_bytes()).expect("reads").expect("is not empty");
        assert_eq!(record.last.session, KnownSession { epoch: 4, identity: (1, 2) });
        assert!(!record.has_clients());
        assert_eq!(record.encode().expect("fits"), text);

        let released = Record::read(&text.as_bytes()[..160]).expect("reads");
        assert_eq!(released, Some(Record { details: None, ..record }));
    }

    #[test]
    fn only_the_default_directory_has_durable_copies() {
        let copy = durable_path(Path::new("/run/spline/nebd/vm+a.b.json"));
        assert_eq!(copy, Some("/var/lib/spline-nebd/vm+a.b.last".into()));
        assert_eq!(durable_path(Path::new("/run/spline/csi/nebd/a.json")), None);
    }

    #[test]
    fn damage_and_unknown_versions_are_refused() {
        for bad in [&FIRST.replacen('1', "2", 1), "{", &format!("{FIRST:160}{{")] {
            assert!(Record::read(bad.as_bytes()).is_err(), "{bad}");
        }
    }
}
