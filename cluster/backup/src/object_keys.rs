//! Names of backups, and the keys of their objects. A key has one content for ever, so a request
//! may be executed late or twice.

use crate::{Error, Result};
use spline_types::{Era, SegmentIndex, VolumeId};
use std::fmt;
use std::str::FromStr;

/// The folder that holds everything. Its number is the version of the layout.
pub(crate) const ROOT: &str = "spline1";
/// Longest name of a cluster or of a pin's user, bytes. With it, each part of a key fits in a
/// file's name.
const NAME_BYTES_MAX: usize = 64;

/// Names a backup. It is random, the same for all attempts to make that backup, and never used for
/// another snapshot.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct BackupId(pub(crate) u64);

impl BackupId {
    /// Wraps a raw number.
    pub const fn new(raw: u64) -> Self {
        Self(raw)
    }

    /// A new id.
    pub fn random() -> Self {
        Self(rand::random())
    }

    /// The raw number, for encoders.
    pub const fn get(self) -> u64 {
        self.0
    }
}

impl fmt::Display for BackupId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:016x}", self.0)
    }
}

impl FromStr for BackupId {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self> {
        let id = u64::from_str_radix(text, 16).ok().map(Self);
        id.filter(|id| id.to_string() == text).ok_or_else(|| {
            Error::Invalid(format!(
                "not a backup's id, use the 16 digits that `spline backup ls` shows: value={text:?}"
            ))
        })
    }
}

/// The backups of one volume. They share objects with each other, and with no others.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct Family {
    /// The id of the volume's cluster.
    pub cluster: String,
    /// The volume.
    pub volume: VolumeId,
}

/// Where in a store a backup lies.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct BackupRef {
    /// Its volume.
    pub family: Family,
    /// Its id.
    pub id: BackupId,
}

/// Checks that a name can be part of a key.
pub(crate) fn ensure_name(what: &str, name: &str) -> Result<()> {
    let allowed = |c: char| c.is_ascii_alphanumeric() || matches!(c, '.' | '_' | '-');
    if name.len() <= NAME_BYTES_MAX && name.starts_with(|c| c != '.') && name.chars().all(allowed) {
        return Ok(());
    }
    Err(Error::Invalid(format!(
        "not a name for {what}, use 1 to {NAME_BYTES_MAX} letters, digits, '.', '_' and '-', but \
         no '.' first: value={name:?}"
    )))
}

/// Whether a name has only the characters of keys. What file managers and file servers leave in
/// folders has others.
pub(crate) fn is_plain(name: &str) -> bool {
    !name.is_empty() && name.chars().all(|c| matches!(c, 'a'..='z' | '0'..='9' | '-'))
}

/// One attempt to make a backup. Later attempts sort after earlier ones.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub(crate) struct Writer {
    pub(crate) id: BackupId,
    /// The attempt's number in the upper half. The lower half is random: restored metadata may give
    /// a number out again.
    pub(crate) attempt: u64,
}

impl Writer {
    pub(crate) fn new(id: BackupId, number: u32) -> Self {
        Self { id, attempt: u64::from(number) << 32 | u64::from(rand::random::<u32>()) }
    }

    fn parse(id: &str, attempt: &str) -> Option<Self> {
        Some(Self { id: id.parse().ok()?, attempt: u64::from_str_radix(attempt, 16).ok()? })
    }

    /// The name under which it pins its base.
    pub(crate) fn user(self) -> String {
        format!("backup-{}-{:x}", self.id, self.attempt)
    }

    /// The inverse of [`Self::user`].
    pub(crate) fn of_user(user: &str) -> Option<Self> {
        let (id, attempt) = user.strip_prefix("backup-")?.split_once('-')?;
        Self::parse(id, attempt)
    }
}

/// What a backup consists of.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub(crate) enum Object {
    /// The content of an eighth, which is counted from the start of its segment.
    Data(Writer, SegmentIndex, u16),
    /// Names the data of a segment.
    List(Writer, SegmentIndex),
    /// Names the lists of a backup.
    Manifest(Writer, Era),
}

impl Object {
    pub(crate) fn writer(self) -> Writer {
        let (Self::Data(writer, ..) | Self::List(writer, _) | Self::Manifest(writer, _)) = self;
        writer
    }

    pub(crate) fn segment(self) -> Option<SegmentIndex> {
        match self {
            Self::Data(_, segment, _) | Self::List(_, segment) => Some(segment),
            Self::Manifest(..) => None,
        }
    }

    fn parse(text: &str) -> Option<Self> {
        let parts: Vec<_> = text.split(['/', '-']).collect();
        let [kind, id, attempt, rest @ ..] = &parts[..] else { return None };
        let writer = Writer::parse(id, attempt)?;
        Some(match (*kind, rest) {
            ("d", [segment, eighth]) => {
                Self::Data(writer, SegmentIndex::new(segment.parse().ok()?), eighth.parse().ok()?)
            }
            ("s", [segment]) => Self::List(writer, SegmentIndex::new(segment.parse().ok()?)),
            ("b", [era]) => Self::Manifest(writer, Era::new(era.parse().ok()?)),
            _ => return None,
        })
    }
}

impl fmt::Display for Object {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Writer { id, attempt } = self.writer();
        match self {
            Self::Data(_, segment, eighth) => write!(f, "d/{id}/{attempt:x}-{segment}-{eighth}"),
            Self::List(_, segment) => write!(f, "s/{id}/{attempt:x}-{segment}"),
            Self::Manifest(_, era) => write!(f, "b/{id}-{attempt:x}-{era}"),
        }
    }
}

/// A key within a family's folder. All but objects are marks, which say everything by their key.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) enum Key {
    Object(Object),
    /// The backup was deleted or cancelled. Nobody may begin to use it.
    Deleted(BackupId),
    /// New backups must not name this object.
    Damaged(Object),
    /// The backup needs objects in an archive class. One that builds on it must look which.
    Archived(BackupId),
    /// This user reads the backup.
    Pin(BackupId, String),
}

impl Key {
    /// Accepts exactly what `Display` writes.
    pub(crate) fn parse(text: &str) -> Option<Self> {
        let key = match text.split_once('/')? {
            ("x", rest) => rest
                .parse()
                .ok()
                .map(Self::Deleted)
                .or_else(|| Object::parse(rest).map(Self::Damaged))?,
            ("a", rest) => Self::Archived(rest.parse().ok()?),
            ("p", rest) => {
                let (id, user) =
                    rest.split_once('-').filter(|(_, user)| ensure_name("a pin", user).is_ok())?;
                Self::Pin(id.parse().ok()?, user.into())
            }
            _ => Self::Object(Object::parse(text)?),
        };
        (key.to_string() == text).then_some(key)
    }

    /// The backup that wrote the object, or that the mark is about.
    pub(crate) fn id(&self) -> BackupId {
        match self {
            Self::Object(object) | Self::Damaged(object) => object.writer().id,
            Self::Deleted(id) | Self::Archived(id) | Self::Pin(id, _) => *id,
        }
    }
}

impl fmt::Display for Key {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Object(object) => object.fmt(f),
            Self::Deleted(id) => write!(f, "x/{id}"),
            Self::Damaged(object) => write!(f, "x/{}", object.to_string().replace('/', "-")),
            Self::Archived(id) => write!(f, "a/{id}"),
            Self::Pin(id, user) => write!(f, "p/{id}-{user}"),
        }
    }
}
