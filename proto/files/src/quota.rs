//! Directory quotas, and the paths by which operators and mounts name a directory.

use crate::codec::{Codec, Encoder, Malformed};
use crate::coded;
use crate::inode::{Ino, Name};
use crate::limits::{NAME_BYTES_MAX, TEXT_BYTES_MAX};
use bytes::Bytes;
use std::fmt;
use std::str::FromStr;

/// A path from the root of a file system, such as `/home/alice`.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct DirectoryPath(String);

impl DirectoryPath {
    /// Its names, from the root down.
    pub fn names(&self) -> impl Iterator<Item = Name> {
        self.0.split('/').flat_map(|name| Name::new(Bytes::copy_from_slice(name.as_bytes())))
    }
}

/// The root.
impl Default for DirectoryPath {
    fn default() -> Self {
        Self("/".into())
    }
}

impl FromStr for DirectoryPath {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let names = Vec::from_iter(text.split('/').filter(|name| !matches!(*name, "" | ".")));
        let path = format!("/{}", names.join("/"));

        let remedy = if text.is_empty() {
            "name a directory, such as /home/alice".to_owned()
        } else if names.contains(&"..") || text.contains(char::is_control) {
            "write the path without .. and control characters".to_owned()
        } else if path.len() > TEXT_BYTES_MAX || names.iter().any(|it| it.len() > NAME_BYTES_MAX) {
            format!("a path has {TEXT_BYTES_MAX} bytes at most, and a name {NAME_BYTES_MAX}")
        } else {
            return Ok(Self(path));
        };
        Err(format!("{remedy}: path={:?}", format!("{text:.80}")))
    }
}

impl fmt::Display for DirectoryPath {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(&self.0)
    }
}

impl Codec for DirectoryPath {
    fn encode(&self, out: &mut Encoder) {
        self.0.encode(out);
    }

    fn decode(input: &mut Bytes) -> Result<Self, Malformed> {
        String::decode(input)?.parse().map_err(|_| Malformed("path"))
    }
}

coded! {
    /// New limits for a directory. `None` keeps a limit, and 0 lifts it.
    #[derive(Copy, Default)]
    pub struct QuotaChange {
        pub bytes_max: Option<u64>,
        pub files_max: Option<u64>,
    }
}

coded! {
    /// The limits of a directory, and what lies below it.
    pub struct Quota {
        /// Where the directory was when its limits were last set.
        pub path: DirectoryPath,
        pub bytes_max: Option<u64>,
        pub files_max: Option<u64>,
        /// Of the blocks of its files.
        pub bytes: u64,
        /// Of all types, without the directory itself.
        pub files: u64,
    }
}

coded! {
    /// A quota, for operators.
    pub struct QuotaInfo {
        pub directory: Ino,
        pub quota: Quota,
        /// Its path leads to its directory no more.
        pub has_moved: bool,
    }
}

coded! {
    /// Whether a quota covers all that lies below its directory.
    #[derive(Copy)]
    pub enum QuotaState {
        InForce = 1,
        /// Its sums and limits cover only the files that are counted so far.
        Counting = 2,
        /// The same, while the file system or its pool is too full to go on.
        WaitsForSpace = 3,
    }
}

coded! {
    /// A quota with its state.
    pub struct QuotaStatus {
        pub info: QuotaInfo,
        pub state: QuotaState,
    }
}
