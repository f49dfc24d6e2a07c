//! A wrapping key is an X25519 key. Its public half is no secret.

use crate::hex::{self, Hex};
use crate::{CryptoError, KeyId};
use aws_lc_rs::agreement::{PrivateKey, UnparsedPublicKey, X25519, agree};
use aws_lc_rs::hkdf::{HKDF_SHA256, Salt};
use aws_lc_rs::key_wrap::{AES_256, AesKek};
use std::fmt::{self, Write};
use std::str::FromStr;
use zeroize::Zeroizing;

pub(crate) const KEY_BYTES: usize = 32;
const INFO: &[u8] = b"spline volume key 1";

/// The secret that unwraps volume keys.
pub struct WrappingKey {
    secret: PrivateKey,
    public: PublicKey,
}

/// What wraps them.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct PublicKey(pub(crate) [u8; KEY_BYTES]);

impl WrappingKey {
    /// The text of a new random key.
    pub(crate) fn generate_text() -> Result<Zeroizing<String>, CryptoError> {
        let mut bytes = Zeroizing::new([0; KEY_BYTES]);
        aws_lc_rs::rand::fill(&mut bytes[..])?;
        let mut text = Zeroizing::new(String::with_capacity(2 * KEY_BYTES + 1));
        writeln!(text, "{}", Hex(&bytes[..])).map_err(|_| CryptoError)?;
        Ok(text)
    }

    pub(crate) fn generate() -> Result<Self, CryptoError> {
        Self::parse(Self::generate_text()?.as_bytes()).ok_or(CryptoError)
    }

    /// Reads 64 hexadecimal digits, with what editors put around them.
    pub(crate) fn parse(text: &[u8]) -> Option<Self> {
        let digits = text.strip_prefix("\u{feff}".as_bytes()).unwrap_or(text).trim_ascii();
        let mut bytes = Zeroizing::new([0; KEY_BYTES]);
        hex::decode(digits, &mut bytes[..])?;

        let secret = PrivateKey::from_private_key(&X25519, &bytes[..]).ok()?;
        let public = PublicKey(secret.compute_public_key().ok()?.as_ref().try_into().ok()?);
        Some(Self { secret, public })
    }

    /// Its public half.
    pub const fn public(&self) -> PublicKey {
        self.public
    }

    /// The AES key that this key shares with the owner of `peer`. `sender` is the public half of
    /// whichever of them was made for this one use.
    pub(crate) fn shared(&self, peer: PublicKey, sender: PublicKey) -> Result<AesKek, CryptoError> {
        agree(&self.secret, UnparsedPublicKey::new(&X25519, peer.0), CryptoError, |shared| {
            let mut key = Zeroizing::new([0; KEY_BYTES]);
            let extracted = Salt::new(HKDF_SHA256, &sender.0).extract(shared);
            extracted.expand(&[INFO], HKDF_SHA256)?.fill(&mut key[..])?;
            Ok(AesKek::new(&AES_256, &key[..])?)
        })
    }
}

impl fmt::Debug for WrappingKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "WrappingKey({})", self.public.id())
    }
}

impl PublicKey {
    /// Its fingerprint.
    pub fn id(&self) -> KeyId {
        KeyId::of(&self.0)
    }
}

impl fmt::Display for PublicKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        Hex(&self.0).fmt(f)
    }
}

impl FromStr for PublicKey {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let mut bytes = [0; KEY_BYTES];
        let decoded = hex::decode(text.as_bytes(), &mut bytes).map(|()| Self(bytes));
        decoded.ok_or_else(|| "a public key has 64 hexadecimal digits".to_owned())
    }
}
