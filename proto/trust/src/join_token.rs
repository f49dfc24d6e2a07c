//! The token with which a host joins. Must not know for which host it is, or how long it counts:
//! the metadata server keeps that.
//!
//! Versions: 1: `spl1-`, the authority's fingerprint, `-`, the secret; each 32 hexadecimal digits.

use crate::encoding::{hash, hex_as_text, serde_as_text};
use crate::{Fingerprint, TrustError};
use std::fmt;
use std::str::FromStr;

const PREFIX: &str = "spl1-";

/// The random half of a token. `Debug` does not show it.
#[derive(Clone, PartialEq, Eq)]
pub struct Secret([u8; 16]);
hex_as_text!(Secret, "the secret of a token");

impl Secret {
    /// What the metadata server keeps and compares in its place.
    pub fn hash(&self) -> SecretHash {
        SecretHash(hash(&self.0))
    }
}

impl fmt::Debug for Secret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Secret(..)")
    }
}

/// The hash of a [`Secret`]. Nobody can join with it.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct SecretHash([u8; 16]);
hex_as_text!(SecretHash, "the hash of a token");

/// Lets a host and a cluster recognise each other, once.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Token {
    /// The authority that has issued the metadata server's certificate.
    pub authority: Fingerprint,
    /// What the host shows.
    pub secret: Secret,
}

impl Token {
    /// A token with a new secret.
    ///
    /// # Errors
    /// If the system has no random numbers.
    pub fn generate(authority: Fingerprint) -> Result<Self, TrustError> {
        let mut secret = [0; 16];
        aws_lc_rs::rand::fill(&mut secret)
            .map_err(|_| TrustError::Failed("get random numbers".into()))?;
        Ok(Self { authority, secret: Secret(secret) })
    }
}

impl fmt::Display for Token {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{PREFIX}{}-{}", self.authority, self.secret)
    }
}

impl FromStr for Token {
    type Err = TrustError;

    fn from_str(text: &str) -> Result<Self, TrustError> {
        let parse = || {
            let (authority, secret) = text.trim().strip_prefix(PREFIX)?.split_once('-')?;
            Some(Self { authority: authority.parse().ok()?, secret: secret.parse().ok()? })
        };
        parse().ok_or_else(|| {
            TrustError::Invalid(format!(
                "not a token: one starts with {PREFIX} and has 70 characters; copy it whole from \
                 `spline host add`"
            ))
        })
    }
}
serde_as_text!(Token);
