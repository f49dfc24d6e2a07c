//! Encryption at rest. `docs/internals/encryption.md` has the formats.
//!
//! A [`VolumeKey`] encrypts the data of a volume. It is stored only as a [`WrappedKey`]. Wrapping
//! needs just a [`PublicKey`], so a metadata server can make volume keys that it can not read
//! again. Unwrapping needs the [`WrappingKey`], which a host finds in its [`KeyDir`].
//!
//! Secrets are wiped when they are dropped, and `Debug` does not show them. Must never know:
//! volumes, the cluster.

mod hex;
mod key_dir;
mod names;
mod sealing_key;
mod volume_key;
mod wrapped_key;
mod wrapping_key;

pub use key_dir::{DEFAULT_DIR, KeyDir, KeyError};
pub use names::{KeyId, KeyName};
pub use sealing_key::SealingKey;
pub use volume_key::{UNIT_BYTES, VolumeKey};
pub use wrapped_key::WrappedKey;
pub use wrapping_key::{PublicKey, WrappingKey};

/// The library has refused an operation.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
#[error("a cryptographic operation has failed")]
pub struct CryptoError;

impl From<aws_lc_rs::error::Unspecified> for CryptoError {
    fn from(_: aws_lc_rs::error::Unspecified) -> Self {
        Self
    }
}
