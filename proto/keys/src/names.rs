//! How people and programs name keys.

use crate::hex;
use aws_lc_rs::digest::{SHA256, digest};
use std::fmt;
use std::str::FromStr;

const NAME_BYTES_MAX: usize = 32;

/// The name of a wrapping key. It is safe as the name of a file and as an argument.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct KeyName(String);

impl FromStr for KeyName {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let is_allowed = |byte| matches!(byte, b'a'..=b'z' | b'0'..=b'9' | b'_' | b'-');
        if (1..=NAME_BYTES_MAX).contains(&text.len())
            && text.bytes().all(is_allowed)
            && !text.starts_with('-')
        {
            return Ok(Self(text.to_owned()));
        }
        // Without the value, which may be a key that was pasted in the wrong place.
        Err(format!(
            "the name of a key has 1 to {NAME_BYTES_MAX} small letters, digits, _ and -, and does \
             not begin with -"
        ))
    }
}

impl fmt::Display for KeyName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

/// The fingerprint of a public key or a volume key: the first 8 bytes of its SHA-256.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct KeyId(pub u64);

impl KeyId {
    pub(crate) fn of(key: &[u8]) -> Self {
        let hash = digest(&SHA256, key);
        Self(u64::from_be_bytes(std::array::from_fn(|at| hash.as_ref()[at])))
    }

    pub(crate) fn parse(text: &str) -> Option<Self> {
        let mut bytes = [0; 8];
        hex::decode(text.as_bytes(), &mut bytes).map(|()| Self(u64::from_be_bytes(bytes)))
    }
}

impl fmt::Display for KeyId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:016x}", self.0)
    }
}
