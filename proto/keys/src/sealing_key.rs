//! Authenticated encryption of small secrets, with AES-256-GCM.
//!
//! Format: a random nonce of 12 bytes, the ciphertext, and a tag of 16 bytes.

use crate::CryptoError;
use aws_lc_rs::aead::{AES_256_GCM, Aad, LessSafeKey, NONCE_LEN, Nonce, UnboundKey};
use aws_lc_rs::hkdf::{HKDF_SHA256, Salt};

/// A key that is derived from another secret, and tells nothing about it.
pub struct SealingKey(LessSafeKey);

impl SealingKey {
    /// The key of `secret` for one purpose.
    pub fn derive(secret: &[u8], purpose: &str) -> Result<Self, CryptoError> {
        let extracted = Salt::new(HKDF_SHA256, &[]).extract(secret);
        let info = [purpose.as_bytes()];
        let key = UnboundKey::from(extracted.expand(&info, &AES_256_GCM)?);
        Ok(Self(LessSafeKey::new(key)))
    }

    /// Encrypts `plain`. The result opens only together with the same `context`.
    pub fn seal(&self, plain: &[u8], context: &[u8]) -> Result<Vec<u8>, CryptoError> {
        let mut nonce = [0; NONCE_LEN];
        aws_lc_rs::rand::fill(&mut nonce)?;
        let mut sealed = plain.to_vec();
        let once = Nonce::assume_unique_for_key(nonce);
        self.0.seal_in_place_append_tag(once, Aad::from(context), &mut sealed)?;
        Ok([&nonce[..], &sealed[..]].concat())
    }

    /// `None` for another key or context, or if `sealed` was changed.
    pub fn open(&self, sealed: &[u8], context: &[u8]) -> Option<Vec<u8>> {
        let (nonce, rest) = sealed.split_first_chunk::<NONCE_LEN>()?;
        let mut buffer = rest.to_vec();
        let once = Nonce::assume_unique_for_key(*nonce);
        let plain = self.0.open_in_place(once, Aad::from(context), &mut buffer).ok()?;
        Some(plain.to_vec())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Made by OpenSSL.
    const GOLDEN: &[u8] = b"070707070707070707070707529259b0b5b076c1c0573079c7aa914d91a7c3bfa3";

    #[test]
    fn golden_bytes_open_only_with_their_key_and_context() {
        let mut sealed = [0; GOLDEN.len() / 2];
        crate::hex::decode(GOLDEN, &mut sealed).expect("digits");
        let key = SealingKey::derive(b"secret", "purpose").expect("a key");
        assert_eq!(key.open(&sealed, b"context").expect("opens"), b"plain");

        assert_eq!(key.open(&sealed, b"another"), None);
        let other = SealingKey::derive(b"secret", "another").expect("a key");
        assert_eq!(other.open(&sealed, b"context"), None);
    }
}
