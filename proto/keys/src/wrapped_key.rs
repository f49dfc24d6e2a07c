//! A volume key as the metadata and backups store it.
//!
//! Format, version 1: `1:NAME:WRAPPING_ID:KEY_ID:SENDER:CIPHERTEXT`.

use crate::hex::{self, Hex};
use crate::volume_key::KEY_BYTES;
use crate::{CryptoError, KeyId, KeyName, PublicKey, VolumeKey, WrappingKey};
use aws_lc_rs::key_wrap::KeyWrap;
use std::fmt;
use std::str::FromStr;

/// The only version so far.
const VERSION: &str = "1";
/// RFC 3394 adds 8 bytes, by which it notices a wrong key.
const CIPHERTEXT_BYTES: usize = KEY_BYTES + 8;

/// A volume key that only one wrapping key can read.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct WrappedKey {
    /// The name under which hosts look for the wrapping key.
    pub name: KeyName,
    /// The wrapping key.
    pub wrapping_id: KeyId,
    /// The volume key. It stays when that is wrapped anew.
    pub id: KeyId,
    sealed: Box<Sealed>,
}

#[derive(Clone, PartialEq, Eq, Debug)]
struct Sealed {
    sender: PublicKey,
    ciphertext: [u8; CIPHERTEXT_BYTES],
}

impl WrappedKey {
    /// Wraps `key` for the wrapping key with this name and public half.
    pub fn wrap(key: &VolumeKey, name: &KeyName, to: PublicKey) -> Result<Self, CryptoError> {
        let once = WrappingKey::generate()?;
        let mut sealed = Sealed { sender: once.public(), ciphertext: [0; CIPHERTEXT_BYTES] };
        once.shared(to, sealed.sender)?.wrap(&key.0[..], &mut sealed.ciphertext)?;
        Ok(Self { name: name.clone(), wrapping_id: to.id(), id: key.id(), sealed: sealed.into() })
    }

    /// `None` for another wrapping key, or if this is damaged.
    pub(crate) fn open(&self, with: &WrappingKey) -> Option<VolumeKey> {
        let (mut key, Sealed { sender, ciphertext }) = (VolumeKey::zeroed(), &*self.sealed);
        KeyWrap::unwrap(with.shared(*sender, *sender).ok()?, ciphertext, &mut key.0[..]).ok()?;
        (key.id() == self.id).then_some(key)
    }
}

impl fmt::Display for WrappedKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { name, wrapping_id, id, sealed } = self;
        let (sender, ciphertext) = (sealed.sender, Hex(&sealed.ciphertext));
        write!(f, "{VERSION}:{name}:{wrapping_id}:{id}:{sender}:{ciphertext}")
    }
}

impl FromStr for WrappedKey {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let read = || {
            let [VERSION, name, wrapping_id, id, sender, digits] =
                Vec::from_iter(text.splitn(6, ':'))[..]
            else {
                return None;
            };
            let mut ciphertext = [0; CIPHERTEXT_BYTES];
            hex::decode(digits.as_bytes(), &mut ciphertext)?;
            Some(Self {
                name: name.parse().ok()?,
                wrapping_id: KeyId::parse(wrapping_id)?,
                id: KeyId::parse(id)?,
                sealed: Box::new(Sealed { sender: sender.parse().ok()?, ciphertext }),
            })
        };
        read().ok_or_else(|| {
            format!("a wrapped key is damaged, or a newer build wrote it: known_version={VERSION}")
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Made by Python's `cryptography`: the bytes 0 to 63, for a wrapping key of 32 bytes 0x11.
    const GOLDEN: &str = "1:a:d19bf3f082782c87:fdeab9acf3710362:0faa684ed28867b97f4a6a2dee5df8ce974e76b7018e3f22a1c4cf2678570f20:d89fd4840dfdb6b2fc24c5716ecb75a0fd52a3c7a7881781e18e2002739468506c2c20bfd23541cf8f733d37787c648b85518bf5a91861b792c366e6723132838207ec26c6e3afe7";

    #[test]
    fn version_1_is_read_and_others_are_refused() {
        let wrapping = WrappingKey::parse(&[b'1'; 64]).expect("a key");
        let wrapped: WrappedKey = GOLDEN.parse().expect("reads");
        assert_eq!(wrapped.to_string(), GOLDEN);
        assert_eq!(wrapped.wrapping_id, wrapping.public().id());
        assert!(wrapped.open(&wrapping).expect("opens").0.iter().copied().eq(0..64));

        for text in ["", &GOLDEN.replacen('1', "2", 1), &GOLDEN[..GOLDEN.len() - 1]] {
            assert!(text.parse::<WrappedKey>().expect_err(text).contains("newer build"));
        }
    }

    #[test]
    fn only_its_wrapping_key_opens_it() {
        let [right, wrong] = [(); 2].map(|()| WrappingKey::generate().expect("a key"));
        let (key, name) = (VolumeKey::generate().expect("a key"), "a".parse().expect("a name"));
        let mut wrapped = WrappedKey::wrap(&key, &name, right.public()).expect("wraps");

        assert_eq!(wrapped.open(&right).map(|key| key.id()), Some(key.id()));
        assert!(wrapped.open(&wrong).is_none());
        wrapped.sealed.ciphertext[9] ^= 1;
        assert!(wrapped.open(&right).is_none());
    }
}
